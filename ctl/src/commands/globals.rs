//! Global flags and their environment variables, and the command context built from them.

use std::ffi::{OsStr, OsString};
use std::path::PathBuf;
use std::rc::Rc;

use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Args};
use detcd_common::resolv_conf;
use detcd_common::tls::settings::KeyFiles;
use detcd_io::boot::url::escape_non_utf8;
use detcd_proto::etcdserverpb as pb;

use super::input;
use crate::client::Client;
use crate::client::config::{Config, Credentials, Limits};
use crate::client::discovery::discover;
use crate::client::endpoint::Endpoint;
use crate::client::tls::{Tls, TlsOptions};
use crate::failure::{Exit, Failure, Outcome};
use crate::output::Printer;
use crate::text::eprint_line;

#[derive(Args)]
pub(super) struct Globals {
    /// Comma-separated list of member endpoints.
    #[arg(long, default_value = "127.0.0.1:2379", value_delimiter = ',')]
    endpoints: Vec<OsString>,
    /// Output format: simple, fields, json, protobuf or table.
    #[arg(short, long, default_value = "simple", value_name = "FORMAT")]
    write_out: String,
    /// Prints keys and values in hexadecimal. With the fields and json formats, prints IDs in hexadecimal.
    #[arg(long)]
    hex: bool,
    /// Prints values unmodified on a terminal, as for a pipe.
    #[arg(long)]
    raw: bool,
    /// User to authenticate as, NAME or NAME:PASSWORD. Prompts for the password if it is missing.
    #[arg(long = "user", value_name = "NAME")]
    login: Option<String>,
    /// Password for --user, whose whole value is then taken as the name.
    #[arg(long)]
    password: Option<String>,
    /// Authenticates with this token instead of a user and password.
    #[arg(long, value_name = "TOKEN")]
    auth_jwt_token: Option<String>,
    #[command(flatten)]
    security: Security,
    #[command(flatten)]
    discovery: Discovery,
    #[command(flatten)]
    limits: Limits,
    /// Logs each connection and request to stderr.
    #[arg(long)]
    debug: bool,
}

#[derive(Args)]
struct Security {
    /// CA bundle for verifying server certificates. Defaults to the system's trust store.
    #[arg(long, value_name = "FILE")]
    cacert: Option<OsString>,
    /// TLS client certificate.
    #[arg(long, value_name = "FILE")]
    cert: Option<OsString>,
    /// Private key of the client certificate.
    #[arg(long = "key", value_name = "FILE")]
    key_file: Option<OsString>,
    /// If false, endpoints without a scheme use TLS even when no certificate is configured.
    #[arg(long, default_value = "true")]
    insecure_transport: bool,
    /// Skips verification of server certificates, which allows anyone to impersonate a member.
    #[arg(long)]
    insecure_skip_tls_verify: bool,
}

#[derive(Args)]
struct Discovery {
    /// Discovers endpoints from the DNS SRV records of this domain.
    #[arg(short, long, value_name = "DOMAIN")]
    discovery_srv: Option<String>,
    /// Suffix of the _etcd-client service name in the SRV records.
    #[arg(long, value_name = "NAME")]
    discovery_srv_name: Option<String>,
    /// If false, uses only discovered TLS endpoints, and their certificates must be valid for the domain.
    #[arg(long, default_value = "true")]
    insecure_discovery: bool,
}

/// The output settings, client configuration and endpoints that every command uses.
pub(super) struct Context {
    pub(super) printer: Printer,
    pub(super) config: Rc<Config>,
    pub(super) endpoints: Vec<Endpoint>,
}

impl Globals {
    pub(super) async fn into_context(self) -> Outcome<Context> {
        let Self { security, discovery, limits, .. } = self;
        let printer = Printer::new(&self.write_out, self.hex, self.raw)?;
        for (flag, file) in [("cert", &security.cert), ("key", &security.key_file), ("cacert", &security.cacert)] {
            if file.as_ref().is_some_and(|file| file.is_empty()) {
                return Err(Exit::BAD_ARGUMENTS.with_message(format!("empty string is passed to --{flag} option")));
            }
        }
        let explicit_endpoints = || self.endpoints.iter().map(|name| escape_non_utf8(name)).collect();
        let names = discovery.endpoints().await?.unwrap_or_else(explicit_endpoints);
        let names = names.iter().filter(|name| !name.trim().is_empty());
        let endpoints = names.map(|name| Endpoint::parse(name)).collect::<Outcome<_>>()?;
        let tls = Tls::new(TlsOptions {
            identity: identity(security.cert, security.key_file)?,
            ca_file: security.cacert.map(PathBuf::from),
            server_name: non_empty(discovery.discovery_srv).filter(|_| !discovery.insecure_discovery),
            is_required: !security.insecure_transport,
            skips_verification: security.insecure_skip_tls_verify,
        })?;
        let credentials = match non_empty(self.auth_jwt_token) {
            Some(token) => Credentials::Token(token.trim().to_owned()),
            None => credentials(self.login, self.password, "Password: ")?,
        };
        Ok(Context { printer, config: Rc::new(Config { tls, credentials, limits, is_traced: self.debug }), endpoints })
    }
}

impl Discovery {
    async fn endpoints(&self) -> Outcome<Option<Vec<String>>> {
        let Some(domain) = non_empty(self.discovery_srv.clone()) else { return Ok(None) };
        let suffix = self.discovery_srv_name.as_deref().unwrap_or_default();
        let mut endpoints = discover(&resolv_conf::system(), &domain, suffix).await?;
        for insecure in endpoints.extract_if(.., |url| !self.insecure_discovery && url.starts_with("http://")) {
            eprint_line(format!("ignoring discovered insecure endpoint {insecure:?}"));
        }
        Ok(Some(endpoints))
    }
}

impl Context {
    pub(super) async fn client(&self) -> Outcome<Client> {
        Client::new(Rc::clone(&self.config), self.endpoints.clone()).await
    }

    pub(super) async fn client_for(&self, endpoint: &Endpoint) -> Outcome<Client> {
        Client::new(Rc::clone(&self.config), vec![endpoint.clone()]).await
    }

    /// Like [`Self::endpoints`], but for diagnostics: it needs no leader and returns one endpoint per member.
    pub(super) async fn members(&self, whole_cluster: bool) -> Outcome<Vec<Endpoint>> {
        if !whole_cluster {
            return self.endpoints(false).await;
        }
        let list = self.client().await?.call(pb::MemberListRequest { linearizable: false }).await?;
        list.members.iter().filter_map(|member| member.client_ur_ls.first()).map(|url| Endpoint::parse(url)).collect()
    }

    /// Returns the configured endpoints or, with `whole_cluster`, the client URLs of all members.
    pub(super) async fn endpoints(&self, whole_cluster: bool) -> Outcome<Vec<Endpoint>> {
        // With no endpoints, fall through so that creating the client reports the error.
        if !whole_cluster && !self.endpoints.is_empty() {
            return Ok(self.endpoints.clone());
        }
        let client = self.client().await.map_err(|failure| Exit::ERROR.wrap(failure))?;
        let list = client.call(pb::MemberListRequest { linearizable: true }).await.map_err(|error| {
            let message = format!("failed to fetch endpoints from etcd cluster member list: {error}");
            Failure { message, ..error.into() }
        })?;
        list.members.iter().flat_map(|member| &member.client_ur_ls).map(|url| Endpoint::parse(url)).collect()
    }
}

/// Treats an empty string as unset, because scripts pass one for options they do not use.
pub(super) fn non_empty<T: AsRef<OsStr>>(text: Option<T>) -> Option<T> {
    text.filter(|text| !text.as_ref().is_empty())
}

pub(super) fn identity(certificate: Option<OsString>, key: Option<OsString>) -> Outcome<Option<KeyFiles>> {
    match (non_empty(certificate), non_empty(key)) {
        (Some(certificate), Some(key)) => Ok(Some(KeyFiles { certificate: certificate.into(), key: key.into() })),
        (None, None) => Ok(None),
        _ => {
            Err(Exit::BAD_ARGUMENTS
                .with_message("both a certificate and its key are required; they may be the same file"))
        }
    }
}

pub(super) fn credentials(user: Option<String>, password: Option<String>, prompt: &str) -> Outcome<Credentials> {
    let Some(user) = non_empty(user) else { return Ok(Credentials::None) };
    let (name, password) = match (non_empty(password), user.split_once(':')) {
        (Some(password), _) => (user, password),
        (None, Some((name, password))) => (name.to_owned(), password.to_owned()),
        (None, None) => (user, input::password(prompt)?),
    };
    Ok(if name.is_empty() || password.is_empty() {
        Credentials::None
    } else {
        Credentials::Password { name, password }
    })
}

/// Binds a flag to its `ETCDCTL_` environment variable, unless the variable is unset or empty. Otherwise,
/// `DETCDCTL_` sets a default, which does not conflict with the flag.
pub(super) fn with_env_var(flag: Arg) -> Arg {
    let name = format!("ETCDCTL_{}", flag.get_long().unwrap_or_default().to_uppercase().replace('-', "_"));
    let is_set = |name: &String| std::env::var_os(name).is_some_and(|value| !value.is_empty());
    match [name.clone(), format!("D{name}")].into_iter().find(is_set) {
        Some(name) => flag.env(&*name.leak()),
        None => flag,
    }
}

/// Rejects a flag that is also set through its environment variable, and warns about unknown variables.
pub(super) fn check_env_vars(tool: &clap::Command, matches: &ArgMatches) -> Outcome {
    for (name, value) in std::env::vars_os().filter(|(_, value)| !value.is_empty()) {
        let Some(suffix) = name.to_str().and_then(|name| name.strip_prefix("ETCDCTL_")) else { continue };
        match tool.get_arguments().find(|flag| flag.get_env() == Some(&name)) {
            Some(flag) if matches.value_source(flag.get_id().as_str()) == Some(ValueSource::CommandLine) => {
                let message = format!("ETCDCTL_{suffix} and --{} are both set", flag.get_long().unwrap_or_default());
                return Err(Exit::ERROR
                    .with_message(message)
                    .hint(format!("prefix the command with ETCDCTL_{suffix}=, or omit the flag")));
            }
            Some(_) => {}
            None if ["WATCH_KEY", "WATCH_RANGE_END"].contains(&suffix) || suffix == "API" && value == "3" => {}
            None => eprint_line(format!("Warning: unrecognized environment variable ETCDCTL_{suffix}")),
        }
    }
    Ok(())
}
