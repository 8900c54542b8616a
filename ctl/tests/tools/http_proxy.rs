//! `detcdctl` behind `HTTPS_PROXY`.

use std::io::{BufRead as _, BufReader, Write as _, copy};
use std::net::TcpListener;
use std::os::unix::net::UnixStream;

use crate::member::Member;

#[test]
fn client_tunnels_through_https_proxy_unless_no_proxy_matches() {
    let (member, proxy) = (Member::new(), TcpListener::bind("127.0.0.1:0").unwrap());
    let (address, socket) = (proxy.local_addr().unwrap(), member.path("c:1"));
    // Not a loopback address, but a direct dial reaches only the proxy's own port.
    let target = format!("0.0.0.0:{}", address.port());
    let put = format!("HTTPS_PROXY={address} ETCDCTL_ENDPOINTS=http://{target} detcdctl put k v");
    let connect = format!("CONNECT {target} HTTP/1.1");
    std::thread::spawn(move || {
        let mut upstream = Some(UnixStream::connect(socket).unwrap());
        for mut client in proxy.incoming().flatten() {
            let lines = BufReader::new(&client).lines().map_while(Result::ok);
            let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
            let Some(server) = upstream.take_if(|_| head.first() == Some(&connect)) else {
                let _ = client.write_all(b"HTTP/1.1 403 Forbidden\r\n\r\n");
                continue;
            };
            client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").unwrap();
            let (from, to) = (server.try_clone().unwrap(), client.try_clone().unwrap());
            std::thread::spawn(move || copy(&mut &from, &mut &to));
            let _ = copy(&mut client, &mut &server);
        }
    });
    assert_eq!(member.run(&format!("{put} --dial-timeout 30s")), "OK\n");
    let failure = |variables| member.run(&format!("{variables} ETCDCTL_COMMAND_TIMEOUT=1s {put} 2>&1 || true"));
    assert!(failure("").contains("through the proxy"), "{}", failure(""));
    assert!(failure("NO_PROXY=0.0.0.0/8").contains(&format!("cannot reach http://{target}: ")));
}
