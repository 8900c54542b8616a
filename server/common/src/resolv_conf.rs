//! `/etc/resolv.conf`, read as leniently as libc and Go read it, and SRV lookups that follow it.

use std::net::IpAddr;

use domain::base::{Name, Rtype};
use domain::rdata::Srv;
use domain::resolv::StubResolver;
use domain::resolv::stub::conf::ResolvConf;

/// The system's configuration. Without the file, the local name server is used.
#[must_use]
pub fn system() -> ResolvConf {
    parse(&String::from_utf8_lossy(&std::fs::read("/etc/resolv.conf").unwrap_or_default()))
}

/// The `domain` crate stops at the first unknown keyword, so each setting is passed to it separately.
fn parse(text: &str) -> ResolvConf {
    let mut conf = ResolvConf::new();
    let mut apply = |setting: String| drop(conf.parse(&mut setting.as_bytes()));
    for line in text.lines() {
        let words: Vec<_> = line.split(['#', ';']).next().unwrap_or_default().split_whitespace().collect();
        match words[..] {
            // The crate would try to resolve a host name.
            ["nameserver", address, ..] if address.split('%').next().is_some_and(|ip| ip.parse::<IpAddr>().is_ok()) => {
                apply(format!("nameserver {address}"));
            }
            ["domain", name, ..] => apply(format!("search {name}")),
            ["search", _, ..] => apply(words.join(" ")),
            ["options", ..] => words[1..].iter().for_each(|option| apply(format!("options {option}"))),
            _ => {}
        }
    }
    conf.finalize();
    conf
}

/// The targets (`host:port`) of the first name in the search list that has SRV records.
///
/// # Errors
/// No name has SRV records. The message names a failed query, if there was one.
pub async fn lookup_srv(name: &str, conf: &ResolvConf) -> Result<Vec<String>, String> {
    Ok(lookup_srv_records(name, conf).await?.into_iter().map(|record| record.target).collect())
}

/// One SRV record.
#[derive(Debug)]
pub struct SrvRecord {
    /// `host:port`.
    pub target: String,
    pub priority: u16,
    pub weight: u16,
}

/// Like [`lookup_srv`], with priorities and weights.
///
/// # Errors
/// No name has SRV records.
pub async fn lookup_srv_records(name: &str, conf: &ResolvConf) -> Result<Vec<SrvRecord>, String> {
    let resolver = StubResolver::from_conf(conf.clone());
    let mut cause = format!("{name} has no records");
    for candidate in candidates(name, conf) {
        match targets(&resolver, &candidate).await {
            Ok(targets) if targets.is_empty() => {}
            Ok(targets) => return Ok(targets),
            Err(error) => cause = format!("{candidate}: {error}"),
        }
    }
    Err(cause)
}

async fn targets(resolver: &StubResolver, name: &str) -> Result<Vec<SrvRecord>, Box<dyn std::error::Error>> {
    let name = Name::vec_from_str(name)?;
    let answer = resolver.query((name, Rtype::SRV)).await?;
    let mut targets = Vec::new();
    for record in answer.answer()?.limit_to::<Srv<_>>() {
        let record = record?.into_data();
        // A target of `.` means that the service is not available.
        if !record.target().is_root() {
            let target = format!("{}:{}", record.target(), record.port());
            targets.push(SrvRecord { target, priority: record.priority(), weight: record.weight() });
        }
    }
    Ok(targets)
}

/// The absolute names to try for `name`, in the order that `search` and `ndots` define.
fn candidates(name: &str, conf: &ResolvConf) -> Vec<String> {
    if name.ends_with('.') {
        return vec![name.to_owned()];
    }
    let suffixes = conf.options.search.as_slice().iter().filter(|suffix| !suffix.is_root());
    let mut names: Vec<_> = suffixes.map(|suffix| format!("{name}.{suffix}.")).collect();
    let is_qualified = conf.options.ndots <= name.matches('.').count();
    names.insert(if is_qualified { 0 } else { names.len() }, format!("{name}."));
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_lines_do_not_hide_name_servers() {
        let text = "lookup file bind\r\nnameserver 10.0.0.1 # first\noptions timeout:x ndots:3\n  ; comment\n\
                    nameserver dns.example\nnameserver\nfamily inet4\n\tnameserver 10.0.0.2\n";
        let conf = parse(text);
        let servers: Vec<_> = conf.servers.iter().map(|server| server.addr.to_string()).collect();
        assert_eq!(servers, ["10.0.0.1:53", "10.0.0.2:53"]);
        assert_eq!(conf.options.ndots, 3);
    }

    #[test]
    fn the_search_list_comes_first_for_names_with_fewer_dots_than_ndots() {
        let pod = parse("search ns.svc.cluster.local cluster.local.\noptions ndots:5\n");
        assert_eq!(candidates("db.svc", &pod), ["db.svc.ns.svc.cluster.local.", "db.svc.cluster.local.", "db.svc."]);
        assert_eq!(candidates("db.svc.", &pod), ["db.svc."]);
        assert_eq!(candidates("db.svc", &parse("domain corp\n")), ["db.svc.", "db.svc.corp."]);
    }
}
