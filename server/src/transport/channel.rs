//! The member's gRPC client channel to a server outside its cluster.

use std::error::Error;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use detcd_io::boot::url::Url;
use detcd_server::config::discovery::Timeouts;
use detcd_server::tls::error::described;
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio_rustls::TlsConnector;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

use super::dialer::{connect, host};
use super::resolver::Names;
use super::sockets::Connection;

/// gRPC clients never ping more often than this, and servers disconnect those that do.
const PING_PAUSE_LEAST: Duration = Duration::from_secs(10);
const DIAL: Duration = Duration::from_secs(20);

/// Creates a channel that connects lazily, and reconnects after a failure.
pub(crate) fn channel(url: &Url, tls: Option<ClientConfig>, timeouts: Timeouts) -> Channel {
    // Used only for the request's `:authority`, where a socket path is not valid.
    let named = url.host_port().and_then(|_| Endpoint::from_shared(format!("http://{}", url.authority())).ok());
    let dial = timeouts.dial.unwrap_or(DIAL);
    let mut endpoint = named.unwrap_or_else(|| Endpoint::from_static("http://localhost")).connect_timeout(dial);
    if let Some(time) = timeouts.request {
        endpoint = endpoint.timeout(time);
    }
    if let Some(time) = timeouts.keepalive_time {
        endpoint = endpoint.http2_keep_alive_interval(time.max(PING_PAUSE_LEAST));
    }
    if let Some(time) = timeouts.keepalive_timeout {
        endpoint = endpoint.keep_alive_timeout(time);
    }
    let tls = tls.map(|mut config| {
        config.alpn_protocols = vec![b"h2".into()];
        TlsConnector::from(Arc::new(config))
    });
    let (names, url) = (Names::default(), url.clone());
    endpoint
        .connect_with_connector_lazy(tower::service_fn(move |_| open(names.clone(), url.clone(), tls.clone(), dial)))
}

async fn open(
    names: Names,
    url: Url,
    tls: Option<TlsConnector>,
    patience: Duration,
) -> io::Result<TokioIo<Connection>> {
    let plain = connect(&names, &url, None, patience).await?;
    let Some(tls) = tls else { return Ok(TokioIo::new(plain)) };
    let name = ServerName::try_from(host(&url).to_owned()).map_err(io::Error::other)?;
    Ok(TokioIo::new(Connection::Tls(Box::new(tls.connect(name, plain).await.map_err(described)?.into()))))
}

/// The root cause of a failed call. For a transport failure, the status itself has only a generic message.
pub(crate) fn cause(status: &Status) -> String {
    let deepest = std::iter::successors(status.source(), |&error| error.source()).last();
    deepest.map_or_else(|| status.message().to_owned(), ToString::to_string)
}
