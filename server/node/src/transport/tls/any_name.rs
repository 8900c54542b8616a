//! Accepts any server name (SNI), as Go does. Load balancers send `host:port`, or a whole gRPC target.
//!
//! A port has one certificate and never reads the name, but rustls 0.23 rejects one that is not a host name. Only after
//! that rejection, the handshake is restarted with the extension's type exchanged for one that rustls ignores. The
//! exchange is undone wherever rustls uses the transcript: in its hash, and in the client's TLS 1.2 signature. rustls
//! 0.24 has a setting that can replace this module.
//!
//! Invariant: [`exchange`] is its own inverse, so the handshake authenticates exactly the bytes that the client sent.

use std::io;
use std::sync::{Arc, LazyLock};

use detcd_common::tls::crypto;
use detcd_common::tls::settings::Protocol;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::hash::{Context, Hash, HashAlgorithm, Output};
use rustls::crypto::{CipherSuiteCommon, CryptoProvider};
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{Accepted, AcceptedAlert, Acceptor, ClientHello};
use rustls::{
    DigitallySignedStruct, DistinguishedName, Error, HandshakeKind, InvalidMessage, PeerMisbehaved, ServerConfig,
    SignatureScheme, SupportedCipherSuite, Tls12CipherSuite, Tls13CipherSuite,
};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::{StartHandshake, TlsStream};

const CHANGE_CIPHER_SPEC: u8 = 20;
const HANDSHAKE: u8 = 22;
const CLIENT_HELLO: u8 = 1;
/// The type and length of a handshake message.
const MESSAGE_HEAD_BYTES: usize = 4;
const VERSION_AND_RANDOM_BYTES: usize = 34;
const RECORD_BYTES_MAX: usize = 16 << 10;
/// Above rustls's own limit.
const HELLO_BYTES_MAX: u64 = 128 << 10;
/// What rustls's input buffer holds beyond one record.
const READ_BYTES: usize = 2 << 10;
const SERVER_NAME: [u8; 2] = [0, 0];
/// An extension type for private use.
const IGNORED: [u8; 2] = [0xFF, 0x7E];

/// Performs the server-side handshake. If the second argument of `select` is true, the name is hidden, and the config
/// must be built from the results of [`restoring`].
pub(super) async fn accept<S: AsyncRead + AsyncWrite + Unpin>(
    mut socket: S,
    select: impl Fn(&ClientHello<'_>, bool) -> Arc<ServerConfig>,
) -> io::Result<TlsStream<S>> {
    let (hello, received) = read_hello(&mut socket).await?;
    if !matches!(hello, Err((Error::PeerMisbehaved(PeerMisbehaved::ServerNameMustContainOneHostName), _))) {
        let hello = or_alert(hello, &mut socket).await?;
        let config = select(&hello.client_hello(), false);
        return StartHandshake::from_parts(hello, socket).into_stream(config).await;
    }
    let records = read_exchanged(&received[..]).await?;
    let hello = or_alert(read_hello(&records[..]).await?.0, &mut socket).await?;
    let config = select(&hello.client_hello(), true);
    let mut connection = or_alert(hello.into_connection(Arc::clone(&config)), &mut socket).await?;
    if connection.handshake_kind() == Some(HandshakeKind::FullWithHelloRetryRequest) {
        let mut retry_request = Vec::new();
        connection.write_tls(&mut retry_request)?;
        socket.write_all(&retry_request).await?;
        let records = read_exchanged(&mut socket).await?;
        let mut rest = &records[..];
        while !rest.is_empty() && 0 < connection.read_tls(&mut rest)? {
            connection.process_new_packets().map_err(invalid_data)?;
        }
    }
    TlsAcceptor::from(config).accept_with(socket, |unused| *unused = connection).await
}

type OrAlert<T> = Result<T, (Error, AcceptedAlert)>;

fn invalid_data(error: Error) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}

async fn or_alert<T>(result: OrAlert<T>, socket: &mut (impl AsyncWrite + Unpin)) -> io::Result<T> {
    let (error, mut alert) = match result {
        Ok(value) => return Ok(value),
        Err(failure) => failure,
    };
    let mut bytes = Vec::new();
    alert.write_all(&mut bytes)?;
    // The client may have disconnected, and the TLS error is the more useful one.
    let _ = socket.write_all(&bytes).await;
    Err(invalid_data(error))
}

/// Reads until rustls accepts or rejects a ClientHello. Also returns the bytes read.
async fn read_hello(socket: impl AsyncRead + Unpin) -> io::Result<(OrAlert<Accepted>, Vec<u8>)> {
    let mut socket = socket.take(HELLO_BYTES_MAX);
    let mut acceptor = Acceptor::default();
    let mut received = Vec::new();
    loop {
        received.reserve(READ_BYTES);
        let count = (&mut socket).take(READ_BYTES as u64).read_buf(&mut received).await?;
        if count == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let mut rest = &received[received.len() - count..];
        while !rest.is_empty() && 0 < acceptor.read_tls(&mut rest)? {}
        if let Some(result) = acceptor.accept().transpose() {
            return Ok((result, received));
        }
    }
}

/// Reads the records of one ClientHello, and returns them with the extension types exchanged.
async fn read_exchanged(socket: impl AsyncRead + Unpin) -> io::Result<Vec<u8>> {
    let mut socket = socket.take(HELLO_BYTES_MAX);
    let mut message = Vec::new();
    while end_of_vector(&message, 1, 3).is_none() {
        let mut head = [0; 5];
        socket.read_exact(&mut head).await?;
        let [kind, _, _, length @ ..] = head;
        let mut payload = vec![0; u16::from_be_bytes(length).into()];
        socket.read_exact(&mut payload).await?;
        match kind {
            HANDSHAKE => message.extend(payload),
            // TLS 1.3 ignores it.
            CHANGE_CIPHER_SPEC => {}
            _ => return Err(invalid_data(InvalidMessage::UnexpectedMessage("expected a ClientHello").into())),
        }
    }
    let record = |part: &[u8]| [&[HANDSHAKE, 3, 3][..], &(part.len() as u16).to_be_bytes(), part].concat();
    Ok(exchange(&message).chunks(RECORD_BYTES_MAX).flat_map(record).collect())
}

/// Where the vector at `start` ends, if it is complete. Its length prefix has `width` bytes.
fn end_of_vector(bytes: &[u8], start: usize, width: usize) -> Option<usize> {
    let length = bytes.get(start..start + width)?.iter().fold(0, |length, byte| length << 8 | usize::from(*byte));
    Some(start + width + length).filter(|end| *end <= bytes.len())
}

/// Exchanges [`SERVER_NAME`] and [`IGNORED`] in the first of these handshake messages, if it is a ClientHello.
fn exchange(messages: &[u8]) -> Vec<u8> {
    let mut exchanged = messages.to_vec();
    let (Some(&CLIENT_HELLO), Some(end)) = (messages.first(), end_of_vector(messages, 1, 3)) else { return exchanged };
    let hello = &messages[..end];
    // The session ID, cipher suites and compression methods precede the extensions.
    let start = MESSAGE_HEAD_BYTES + VERSION_AND_RANDOM_BYTES;
    let extensions = [1, 2, 1].into_iter().try_fold(start, |start, width| end_of_vector(hello, start, width));
    let mut position = extensions.unwrap_or(end) + 2;
    while let Some(next) = end_of_vector(hello, position + 2, 2) {
        match exchanged[position..].first_chunk_mut() {
            Some(kind @ &mut SERVER_NAME) => *kind = IGNORED,
            Some(kind @ &mut IGNORED) => *kind = SERVER_NAME,
            _ => {}
        }
        position = next;
    }
    exchanged
}

/// Adapts a provider and a verifier to handshakes with a hidden name.
pub(super) fn restoring(
    provider: &CryptoProvider,
    verifier: Arc<dyn ClientCertVerifier>,
) -> (CryptoProvider, Arc<dyn ClientCertVerifier>) {
    // rustls takes only static suites.
    static SUITES: LazyLock<Vec<SupportedCipherSuite>> = LazyLock::new(|| {
        crypto::provider(&Protocol::default()).cipher_suites.iter().copied().map(leak_restoring).collect()
    });
    let mut cipher_suites = SUITES.clone();
    cipher_suites.retain(|suite| provider.cipher_suites.iter().any(|enabled| enabled.suite() == suite.suite()));
    (CryptoProvider { cipher_suites, ..provider.clone() }, Arc::new(Restoring(verifier)))
}

fn leak_restoring(suite: SupportedCipherSuite) -> SupportedCipherSuite {
    fn leak<T>(value: T) -> &'static T {
        Box::leak(Box::new(value))
    }
    let adapt = |common: &CipherSuiteCommon| CipherSuiteCommon {
        hash_provider: leak(Restoring(common.hash_provider)),
        ..*common
    };
    match suite {
        SupportedCipherSuite::Tls12(suite) => leak(Tls12CipherSuite { common: adapt(&suite.common), ..*suite }).into(),
        SupportedCipherSuite::Tls13(suite) => leak(Tls13CipherSuite { common: adapt(&suite.common), ..*suite }).into(),
    }
}

/// Passes the client's original bytes to a consumer of the transcript.
#[derive(Debug)]
struct Restoring<T>(T);

impl Hash for Restoring<&'static dyn Hash> {
    fn start(&self) -> Box<dyn Context> {
        Box::new(Restoring(self.0.start()))
    }

    fn hash(&self, data: &[u8]) -> Output {
        self.0.hash(data)
    }

    fn output_len(&self) -> usize {
        self.0.output_len()
    }

    fn algorithm(&self) -> HashAlgorithm {
        self.0.algorithm()
    }
}

impl Context for Restoring<Box<dyn Context>> {
    fn fork_finish(&self) -> Output {
        self.0.fork_finish()
    }

    fn fork(&self) -> Box<dyn Context> {
        Box::new(Self(self.0.fork()))
    }

    fn finish(self: Box<Self>) -> Output {
        self.0.finish()
    }

    /// rustls passes whole messages. If it did not, the transcripts would differ and the handshake would fail.
    fn update(&mut self, data: &[u8]) {
        self.0.update(&exchange(data));
    }
}

impl ClientCertVerifier for Restoring<Arc<dyn ClientCertVerifier>> {
    fn offer_client_auth(&self) -> bool {
        self.0.offer_client_auth()
    }

    fn client_auth_mandatory(&self) -> bool {
        self.0.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.0.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.0.verify_client_cert(leaf, intermediates, now)
    }

    fn verify_tls12_signature(
        &self,
        transcript: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls12_signature(&exchange(transcript), certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exchange_is_its_own_inverse_on_corrupt_input() {
        let body = [&[0; 34][..], &[0, 0, 2, 0, 0, 1, 0, 0, 9], &SERVER_NAME, &[0, 1, 7], &IGNORED, &[0, 0]].concat();
        let hello = [&[CLIENT_HELLO, 0, 0, body.len() as u8], &body[..], &[0; 4]].concat();
        assert!(exchange(&hello).ends_with(&[0xFF, 0x7E, 0, 1, 7, 0, 0, 0, 0, 0, 0, 0, 0]));
        for position in 0..hello.len() {
            assert_eq!(exchange(&exchange(&hello[..position])), hello[..position]);
            for byte in 0..=u8::MAX {
                let mut corrupt = hello.clone();
                corrupt[position] = byte;
                assert_eq!(exchange(&exchange(&corrupt)), corrupt);
            }
        }
    }
}
