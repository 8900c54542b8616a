//! The flags of all commands, their variables, and what they come to.

use std::ffi::{OsStr, OsString};
use std::path::PathBuf;
use std::rc::Rc;

use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Args};
use detcd_io::boot::url::escape_non_utf8;
use detcd_proto::etcdserverpb as pb;
use detcd_server::config::tls::KeyFiles;
use detcd_server::resolv_conf;

use super::input;
use crate::client::Client;
use crate::client::config::{Config, Credentials, Limits};
use crate::client::discovery::discover;
use crate::client::endpoint::Endpoint;
use crate::client::tls::{Tls, TlsOptions};
use crate::failure::{Exit, Failure, Outcome};
use crate::output::{Printer, note};

#[derive(Args)]
pub(super) struct Globals {
    /// The members to ask, with commas between them.
    #[arg(long, default_value = "127.0.0.1:2379", value_delimiter = ',')]
    endpoints: Vec<OsString>,
    /// The format of the output: simple, fields, json, protobuf or table.
    #[arg(short, long, default_value = "simple", value_name = "FORMAT")]
    write_out: String,
    /// Prints keys and values in hexadecimal; in fields and json, ids.
    #[arg(long)]
    hex: bool,
    /// Prints to a terminal what a pipe would get: values as they are.
    #[arg(long)]
    raw: bool,
    /// Who asks, as NAME or NAME:PASSWORD. A missing password is asked for.
    #[arg(long = "user", value_name = "NAME")]
    login: Option<String>,
    /// The password of --user, which is then only a name.
    #[arg(long)]
    password: Option<String>,
    /// A token in place of user and password.
    #[arg(long, value_name = "TOKEN")]
    auth_jwt_token: Option<String>,
    #[command(flatten)]
    security: Security,
    #[command(flatten)]
    discovery: Discovery,
    #[command(flatten)]
    limits: Limits,
    /// Tells each connection and request on standard error.
    #[arg(long)]
    debug: bool,
}

#[derive(Args)]
struct Security {
    /// The authorities that sign the members' certificates. Without it, those of the system.
    #[arg(long, value_name = "FILE")]
    cacert: Option<OsString>,
    /// This client's certificate.
    #[arg(long, value_name = "FILE")]
    cert: Option<OsString>,
    /// The key of that certificate.
    #[arg(long = "key", value_name = "FILE")]
    key_file: Option<OsString>,
    /// With false, endpoints without a scheme get TLS even if no certificate is named.
    #[arg(long, default_value = "true")]
    insecure_transport: bool,
    /// Takes any certificate of a member, so anybody can pass for it.
    #[arg(long)]
    insecure_skip_tls_verify: bool,
}

#[derive(Args)]
struct Discovery {
    /// Takes the endpoints from the SRV records of this domain.
    #[arg(short, long, value_name = "DOMAIN")]
    discovery_srv: Option<String>,
    /// What stands behind _etcd-client in those records.
    #[arg(long, value_name = "NAME")]
    discovery_srv_name: Option<String>,
    /// With false, only endpoints with TLS are taken from there, and their certificates must name the domain.
    #[arg(long, default_value = "true")]
    insecure_discovery: bool,
}

/// What every command works with.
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
                return Err(Exit::BAD_ARGUMENTS.because(format!("empty string is passed to --{flag} option")));
            }
        }
        let listed = || self.endpoints.iter().map(|name| escape_non_utf8(name)).collect();
        let names = discovery.endpoints().await?.unwrap_or_else(listed);
        let names = names.iter().filter(|name| !name.trim().is_empty());
        let endpoints = names.map(|name| Endpoint::parse(name)).collect::<Outcome<_>>()?;
        let tls = Tls::new(TlsOptions {
            identity: identity(security.cert, security.key_file)?,
            trusted: security.cacert.map(PathBuf::from),
            server_name: given(discovery.discovery_srv).filter(|_| !discovery.insecure_discovery),
            is_required: !security.insecure_transport,
            skips_verification: security.insecure_skip_tls_verify,
        })?;
        let credentials = match given(self.auth_jwt_token) {
            Some(token) => Credentials::Token(token.trim().to_owned()),
            None => credentials(self.login, self.password, "Password: ")?,
        };
        Ok(Context { printer, config: Rc::new(Config { tls, credentials, limits, is_traced: self.debug }), endpoints })
    }
}

impl Discovery {
    async fn endpoints(&self) -> Outcome<Option<Vec<String>>> {
        let Some(domain) = given(self.discovery_srv.clone()) else { return Ok(None) };
        let suffix = self.discovery_srv_name.as_deref().unwrap_or_default();
        let mut found = discover(&resolv_conf::system(), &domain, suffix).await?;
        for insecure in found.extract_if(.., |url| !self.insecure_discovery && url.starts_with("http://")) {
            note(format!("ignoring discovered insecure endpoint {insecure:?}"));
        }
        Ok(Some(found))
    }
}

impl Context {
    pub(super) async fn client(&self) -> Outcome<Client> {
        Client::new(Rc::clone(&self.config), self.endpoints.clone()).await
    }

    pub(super) async fn client_of(&self, endpoint: &Endpoint) -> Outcome<Client> {
        Client::new(Rc::clone(&self.config), vec![endpoint.clone()]).await
    }

    /// The same as [`Self::endpoints`] for who looks for trouble: it needs no leader, and has each member once.
    pub(super) async fn members(&self, of_cluster: bool) -> Outcome<Vec<Endpoint>> {
        if !of_cluster {
            return self.endpoints(false).await;
        }
        let list = self.client().await?.call(pb::MemberListRequest { linearizable: false }).await?;
        list.members.iter().filter_map(|member| member.client_ur_ls.first()).map(|url| Endpoint::parse(url)).collect()
    }

    /// Those that were given, or all of their cluster.
    pub(super) async fn endpoints(&self, of_cluster: bool) -> Outcome<Vec<Endpoint>> {
        // Without any, the client says so.
        if !of_cluster && !self.endpoints.is_empty() {
            return Ok(self.endpoints.clone());
        }
        let client = self.client().await.map_err(|failure| Exit::ERROR.instead(failure))?;
        let list = client.call(pb::MemberListRequest { linearizable: true }).await.map_err(|error| {
            let message = format!("failed to fetch endpoints from etcd cluster member list: {error}");
            Failure { message, ..error.into() }
        })?;
        list.members.iter().flat_map(|member| &member.client_ur_ls).map(|url| Endpoint::parse(url)).collect()
    }
}

/// Scripts write an empty text for what they do not use.
pub(super) fn given<T: AsRef<OsStr>>(text: Option<T>) -> Option<T> {
    text.filter(|text| !text.as_ref().is_empty())
}

pub(super) fn identity(certificate: Option<OsString>, key: Option<OsString>) -> Outcome<Option<KeyFiles>> {
    match (given(certificate), given(key)) {
        (Some(certificate), Some(key)) => Ok(Some(KeyFiles { certificate: certificate.into(), key: key.into() })),
        (None, None) => Ok(None),
        _ => Err(Exit::BAD_ARGUMENTS.because("a certificate and its key must both be given; they may be one file")),
    }
}

pub(super) fn credentials(user: Option<String>, password: Option<String>, prompt: &str) -> Outcome<Credentials> {
    let Some(user) = given(user) else { return Ok(Credentials::None) };
    let (name, password) = match (given(password), user.split_once(':')) {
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

/// Lets a flag's variable count, unless it is empty.
pub(super) fn with_variable(flag: Arg) -> Arg {
    let name = format!("ETCDCTL_{}", flag.get_long().unwrap_or_default().to_uppercase().replace('-', "_"));
    if std::env::var_os(&name).is_none_or(|value| value.is_empty()) { flag } else { flag.env(&*name.leak()) }
}

/// Refuses a flag that is also given as a variable, and warns of variables that mean nothing.
pub(super) fn check_variables(tool: &clap::Command, matches: &ArgMatches) -> Outcome {
    for (name, value) in std::env::vars_os().filter(|(_, value)| !value.is_empty()) {
        let Some(own) = name.to_str().and_then(|name| name.strip_prefix("ETCDCTL_")) else { continue };
        match tool.get_arguments().find(|flag| flag.get_env() == Some(&name)) {
            Some(flag) if matches.value_source(flag.get_id().as_str()) == Some(ValueSource::CommandLine) => {
                let message = format!("ETCDCTL_{own} and --{} are both given", flag.get_long().unwrap_or_default());
                return Err(Exit::ERROR
                    .because(message)
                    .hint(format!("write ETCDCTL_{own}= before the command, or leave the flag out")));
            }
            Some(_) => {}
            None if ["WATCH_KEY", "WATCH_RANGE_END"].contains(&own) || own == "API" && value == "3" => {}
            None => note(format!("Warning: unrecognized environment variable ETCDCTL_{own}")),
        }
    }
    Ok(())
}
