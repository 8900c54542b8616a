//! The command lines of `grpc-proxy start` and `gateway start`. As in etcd, environment variables do not apply.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Arg, ArgAction, ArgMatches, Command};
use detcd_common::go_syntax::{parse_bool, parse_duration, parse_signed};

use self::Kind::{Boolean, Integer, List, Text, Time};

enum Kind {
    Boolean,
    Integer,
    List,
    Text,
    Time,
}

/// Name, type, default and help.
type Flag = (&'static str, Kind, &'static str, &'static str);

const COMMON: &[Flag] = &[
    ("listen-addr", Text, "127.0.0.1:23790", "host:port to listen on"),
    ("endpoints", List, "127.0.0.1:2379", "the members' client addresses"),
    ("discovery-srv", Text, "", "read the endpoints from this domain's SRV records at startup"),
    ("discovery-srv-name", Text, "", "suffix of the SRV service name"),
    ("insecure-discovery", Boolean, "false", "accept discovered endpoints without a certificate for the domain"),
];

const GATEWAY: &[Flag] = &[
    ("trusted-ca-file", Text, "", "CA file for verifying discovered endpoints"),
    ("retry-delay", Time, "1m", "interval between checks of a failed endpoint"),
];

const GRPC_PROXY: &[Flag] = &[
    ("metrics-addr", Text, "", "additional URL for metrics and health checks"),
    ("endpoints-auto-sync-interval", Time, "0", "replace the endpoints with the member list at this interval"),
    ("advertise-client-url", Text, "127.0.0.1:23790", "address in MemberList; if empty, the members are listed"),
    ("resolver-prefix", Text, "", "register the advertised address under this key prefix"),
    ("resolver-ttl", Integer, "0", "TTL of the registration, in seconds"),
    ("user", Text, "", "user for auto-sync and registration; never used for clients' requests"),
    ("password-file", Text, "", "file with the password of --user"),
    ("namespace", Text, "", "prepend this prefix to the keys of KV, Watch and Lease requests"),
    ("max-send-bytes", Integer, "1572864", "size limit of a request to a member"),
    ("max-recv-bytes", Integer, "2147483647", "size limit of a member's response"),
    ("max-concurrent-streams", Integer, "4294967295", "streams per connection to --metrics-addr"),
    ("dial-keepalive-time", Time, "0", "ping a silent member at this interval"),
    ("dial-keepalive-timeout", Time, "20s", "disconnect from a member that ignores a ping for this long"),
    ("permit-without-stream", Boolean, "false", "also ping a member while no request is open"),
    ("grpc-keepalive-min-time", Time, "5s", "minimum interval between a client's pings"),
    ("grpc-keepalive-permit-without-stream", Boolean, "false", "also accept pings from a client without open streams"),
    ("grpc-keepalive-interval", Time, "2h", "ping a silent client at this interval"),
    ("grpc-keepalive-timeout", Time, "20s", "disconnect a client that ignores a ping for this long"),
    ("cert", Text, "", "certificate presented to members; it must have no common name"),
    ("key", Text, "", "private key for --cert"),
    ("cacert", Text, "", "CA file for verifying members"),
    ("insecure-skip-tls-verify", Boolean, "false", "do not verify the members' certificates"),
    ("cert-file", Text, "", "certificate presented to clients"),
    ("key-file", Text, "", "private key for --cert-file"),
    ("trusted-ca-file", Text, "", "require client certificates signed by this CA"),
    ("client-crl-file", Text, "", "revocation list for client certificates"),
    ("listen-cipher-suites", List, "", "TLS 1.2 cipher suites offered to clients"),
    ("tls-min-version", Text, "TLS1.2", "lowest TLS version for clients: TLS1.2 or TLS1.3"),
    ("tls-max-version", Text, "", "highest TLS version for clients"),
    ("auto-tls", Boolean, "false", "present a self-signed certificate to clients"),
    ("self-signed-cert-validity", Integer, "1", "validity of that certificate, in years"),
    ("data-dir", Text, "default.proxy", "directory for that certificate"),
    ("experimental-serializable-ordering", Boolean, "false", "keep revisions monotonic with linearizable reads"),
    ("experimental-leasing-prefix", Text, "", "not supported: startup fails"),
    ("experimental-enable-grpc-logging", Boolean, "false", "ignored"),
    ("enable-pprof", Boolean, "false", "ignored"),
    ("debug", Boolean, "false", "log at debug level"),
];

fn argument((name, kind, default, help): &Flag) -> Arg {
    let argument = Arg::new(name).long(name).default_value(default).help(help).hide_default_value(default.is_empty());
    match kind {
        Boolean => {
            let argument =
                argument.value_name("bool").num_args(0..=1).require_equals(true).default_missing_value("true");
            return argument.value_parser(|text: &str| parse_bool(text).ok_or("expected true or false"));
        }
        Integer => argument.value_name("int").value_parser(parse_signed),
        List => argument.value_name("list").action(ArgAction::Append).value_delimiter(','),
        Text => argument.value_name("string"),
        Time => argument.value_name("duration").value_parser(parse_duration),
    }
    .allow_hyphen_values(true)
}

/// A parsed command line.
pub struct Flags {
    pub(super) is_gateway: bool,
    matches: ArgMatches,
}

impl Flags {
    /// Parses the arguments after the program name. `None` if they select neither subcommand. The error may be help.
    pub fn parse(args: &[OsString]) -> Option<Result<Self, clap::Error>> {
        let (name, about, own) = match args.first()?.to_str()? {
            "gateway" => ("gateway", "Forwards TCP connections to a cluster", GATEWAY),
            "grpc-proxy" => {
                ("grpc-proxy", "Coalesces watches, keep-alives and reads in front of a cluster", GRPC_PROXY)
            }
            _ => return None,
        };
        // `start` is a positional argument, because flags may precede it. etcd ignores any further ones.
        let words = Arg::new("words").action(ArgAction::Append).hide(true);
        let command = Command::new(name).about(about).override_usage(format!("detcd {name} start [flags]"));
        let mut command = command.args_override_self(true).arg(words).args(COMMON.iter().chain(own).map(argument));
        let matches = command.try_get_matches_from_mut(args).and_then(|matches| {
            let is_start = matches.get_one::<String>("words").is_some_and(|word| word == "start");
            if is_start { Ok(matches) } else { command.try_get_matches_from([name, "--help"]) }
        });
        let matches = matches.map_err(|mut error| {
            // clap would suggest `--`, which makes the proxy ignore all later flags.
            error.remove(clap::error::ContextKind::Suggested);
            error
        });
        Some(matches.map(|matches| Self { is_gateway: name == "gateway", matches }))
    }

    #[must_use]
    pub fn is_debug(&self) -> bool {
        !self.is_gateway && self.boolean("debug")
    }

    pub(super) fn text(&self, name: &str) -> &str {
        self.matches.get_one::<String>(name).expect("every flag has a default")
    }

    pub(super) fn path(&self, name: &str) -> Option<PathBuf> {
        Some(self.text(name)).filter(|path| !path.is_empty()).map(PathBuf::from)
    }

    pub(super) fn list(&self, name: &str) -> Vec<String> {
        self.matches.get_many::<String>(name).into_iter().flatten().filter(|item| !item.is_empty()).cloned().collect()
    }

    pub(super) fn boolean(&self, name: &str) -> bool {
        self.matches.get_flag(name)
    }

    pub(super) fn integer(&self, name: &str) -> i64 {
        *self.matches.get_one(name).expect("every flag has a default")
    }

    /// `None` unless it is positive.
    pub(super) fn duration(&self, name: &str) -> Option<Duration> {
        u64::try_from(self.integer(name)).ok().filter(|nanos| *nanos > 0).map(Duration::from_nanos)
    }
}
