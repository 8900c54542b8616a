//! Discovers client endpoints from the DNS SRV records of a domain.

use detcd_common::resolv_conf::lookup_srv;
use domain::resolv::stub::conf::ResolvConf;

use crate::failure::{Exit, Outcome};

/// Returns TLS endpoints first. `suffix` distinguishes several clusters in one domain.
pub(crate) async fn discover(conf: &ResolvConf, domain: &str, suffix: &str) -> Outcome<Vec<String>> {
    let suffix = if suffix.is_empty() { String::new() } else { format!("-{suffix}") };
    let (mut endpoints, mut errors) = (Vec::new(), Vec::new());
    for (scheme, service) in [("https", "_etcd-client-ssl"), ("http", "_etcd-client")] {
        match lookup_srv(&format!("{service}{suffix}._tcp.{domain}"), conf).await {
            Ok(targets) => endpoints.extend(targets.iter().map(|target| format!("{scheme}://{target}"))),
            Err(error) => errors.push(error),
        }
    }
    if endpoints.is_empty() {
        return Err(Exit::ERROR.with_message(format!("dns lookup errors: {}", errors.join(" and "))));
    }
    Ok(endpoints)
}

#[cfg(test)]
mod tests {
    use domain::base::iana::Rcode;
    use domain::base::{Message, MessageBuilder, Name};
    use domain::rdata::Srv;
    use domain::resolv::stub::conf::{ServerConf, Transport};
    use tokio::net::UdpSocket;

    use super::*;

    async fn name_server(socket: UdpSocket) {
        let mut buffer = [0; 512];
        while let Ok((length, from)) = socket.recv_from(&mut buffer).await {
            let query = Message::from_octets(buffer[..length].to_vec()).unwrap();
            let name = query.sole_question().unwrap().into_qname();
            let mut response = MessageBuilder::new_vec().start_answer(&query, Rcode::NOERROR).unwrap();
            if name.to_string() == "_etcd-client-ssl-blue._tcp.example.test" {
                response.push((name, 60, Srv::new(0, 0, 2379, Name::vec_from_str("a.example.test").unwrap()))).unwrap();
            }
            socket.send_to(&response.finish(), from).await.unwrap();
        }
    }

    #[tokio::test]
    async fn srv_records_become_endpoints_and_missing_records_are_reported() {
        let (socket, mut servers) = (UdpSocket::bind("127.0.0.1:0").await.unwrap(), ResolvConf::new());
        servers.servers.push(ServerConf::new(socket.local_addr().unwrap(), Transport::UdpTcp));
        servers.parse(&mut &b"search other test\noptions ndots:5"[..]).unwrap();
        servers.finalize();
        tokio::spawn(name_server(socket));
        for domain in ["example.test", "example.test.", "example"] {
            assert_eq!(discover(&servers, domain, "blue").await.unwrap(), ["https://a.example.test:2379"]);
        }
        let failure = discover(&servers, "example.test", "").await.unwrap_err();
        assert!(failure.message.ends_with("_etcd-client._tcp.example.test has no records"), "{failure:?}");
    }
}
