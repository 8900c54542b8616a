//! Client-side TLS. It accepts the same certificate and key files as a member.

use std::cell::OnceCell;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use detcd_common::tls::client;
use detcd_common::tls::error::with_description;
use detcd_common::tls::files::TlsFileError;
use detcd_common::tls::settings::KeyFiles;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio_rustls::TlsConnector;

use super::endpoint::{Endpoint, Socket};
use crate::failure::{Exit, Outcome};

#[derive(Default, Eq, PartialEq)]
pub(crate) struct TlsOptions {
    pub(crate) identity: Option<KeyFiles>,
    /// The CA bundle; `None` uses the system's trust store.
    pub(crate) ca_file: Option<PathBuf>,
    /// The name to verify in server certificates instead of the endpoint's host.
    pub(crate) server_name: Option<String>,
    pub(crate) is_required: bool,
    pub(crate) skips_verification: bool,
}

pub(crate) struct Tls {
    options: TlsOptions,
    /// Built lazily: loading the system CAs takes longer than a put.
    config: OnceCell<ClientConfig>,
}

impl Tls {
    pub(crate) fn new(options: TlsOptions) -> Outcome<Self> {
        let tls = Self { options, config: OnceCell::new() };
        if tls.is_configured() {
            tls.config().map_err(|error| Exit::BAD_ARGUMENTS.with_message(&error).hint(error.hint))?;
        }
        Ok(tls)
    }

    fn is_configured(&self) -> bool {
        self.options != TlsOptions::default()
    }

    pub(super) fn is_used_for(&self, endpoint: &Endpoint) -> bool {
        endpoint.is_secure.unwrap_or_else(|| self.is_configured())
    }

    fn config(&self) -> Result<&ClientConfig, TlsFileError> {
        if let Some(config) = self.config.get() {
            return Ok(config);
        }
        let TlsOptions { identity, ca_file, skips_verification, .. } = &self.options;
        let config = client::config(identity.as_ref(), ca_file.as_deref(), *skips_verification)?;
        Ok(self.config.get_or_init(|| config))
    }

    /// Opens a socket to the endpoint. With TLS, `protocol` is offered through ALPN.
    pub(super) async fn open(&self, endpoint: &Endpoint, protocol: &str) -> io::Result<Box<dyn Socket>> {
        let socket = endpoint.open().await?;
        if !self.is_used_for(endpoint) {
            return Ok(socket);
        }
        let mut config = self.config().map_err(io::Error::other)?.clone();
        config.alpn_protocols = vec![protocol.into()];
        let name = self.options.server_name.clone().unwrap_or_else(|| endpoint.host().to_owned());
        let name = ServerName::try_from(name).map_err(io::Error::other)?;
        Ok(Box::new(TlsConnector::from(Arc::new(config)).connect(name, socket).await.map_err(with_description)?))
    }
}
