//! Redacts secrets from the command line and the environment before they are logged.
//!
//! Invariant: a credential is never logged, even if its flag is misspelled: redaction matches on the name and does not
//! use the flag table. Credentials inside URLs are redacted too.

use detcd_io::boot::url::escape_non_utf8;

const REDACTED: &str = "<redacted>";

/// This process's command line as text, without secrets.
#[must_use]
pub fn redacted_command_line() -> Vec<String> {
    redacted_args(&std::env::args_os().map(|arg| escape_non_utf8(&arg)).collect::<Vec<_>>())
}

/// Redacts secrets from command-line arguments.
#[must_use]
pub fn redacted_args(args: &[String]) -> Vec<String> {
    let mut next_is_secret = false;
    args.iter()
        .map(|arg| {
            let is_secret_value = core::mem::take(&mut next_is_secret);
            let Some(flag) = arg.strip_prefix('-').map(|flag| flag.trim_start_matches('-')) else {
                return if is_secret_value { REDACTED.to_owned() } else { redact_userinfo(arg) };
            };
            if is_secret_value {
                return REDACTED.to_owned();
            }
            let (name, value) = flag.split_once('=').map_or((flag, None), |(name, value)| (name, Some(value)));
            next_is_secret = is_secret(name) && value.is_none();
            match value {
                Some(value) => format!("{}{}", &arg[..arg.len() - value.len()], redacted_value(name, value)),
                None => arg.clone(),
            }
        })
        .collect()
}

/// Redacts secrets from a flag's value.
#[must_use]
pub fn redacted_value(name: &str, value: &str) -> String {
    // A private key is easily mistaken for the public one.
    if is_secret(name) || value.contains("AGE-SECRET-KEY-") { REDACTED.to_owned() } else { redact_userinfo(value) }
}

fn is_secret(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    ["password", "passwd", "secret", "discovery-token", "discovery-user"].iter().any(|part| name.contains(part))
}

/// Replaces `user:password` in each URL of a list. Endpoints may lack the scheme.
fn redact_userinfo(text: &str) -> String {
    let parts = text.split(',').map(|part| {
        let (scheme, rest) = part.split_at(part.find("://").map_or(0, |at| at + "://".len()));
        let end = rest.find(['/', '?', '#']).unwrap_or(rest.len());
        match rest[..end].rfind('@').filter(|at| !scheme.is_empty() || rest[..*at].contains(':')) {
            Some(at) => format!("{scheme}{REDACTED}{}", &rest[at..]),
            None => part.to_owned(),
        }
    });
    parts.collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_redacted() {
        let rows = [
            ("--name a --data-dir=/d", "--name a --data-dir=/d"),
            ("--discovery-password=x --name a", "--discovery-password=<redacted> --name a"),
            ("--discovery-password x --name a", "--discovery-password <redacted> --name a"),
            ("-discovery-password --x y", "-discovery-password <redacted> y"),
            ("--discovery-user=u:p", "--discovery-user=<redacted>"),
            ("--no-such-PASSWORD=x", "--no-such-PASSWORD=<redacted>"),
            ("--listen-client-urls=http://u:p@h:1,http://h:2", "--listen-client-urls=http://<redacted>@h:1,http://h:2"),
            ("--initial-cluster a=http://u:p@h:1/x@y", "--initial-cluster a=http://<redacted>@h:1/x@y"),
            ("--discovery-endpoints=u:p@h:1 --name a@b", "--discovery-endpoints=<redacted>@h:1 --name a@b"),
            ("--initial-cluster-token t", "--initial-cluster-token t"),
        ];
        for (line, expected) in rows {
            let args: Vec<String> = line.split(' ').map(str::to_owned).collect();
            assert_eq!(redacted_args(&args).join(" "), expected);
        }
        assert_eq!(redacted_value("discovery-password", "x"), "<redacted>");
        assert_eq!(redacted_value("name", "x"), "x");
    }
}
