//! The hybrid post-quantum key exchange X25519MLKEM768, which Go prefers and ring lacks.
//!
//! Key shares and the shared secret are the ML-KEM-768 part followed by the X25519 part.

use ml_kem::{Decapsulate as _, Encapsulate as _, Kem as _, KeyExport as _, TryKeyInit as _};
use ml_kem::{DecapsulationKey768, EncapsulationKey768, MlKem768};
use rustls::crypto::ring::kx_group::X25519;
use rustls::crypto::{ActiveKeyExchange, CompletedKeyExchange, SharedSecret, SupportedKxGroup};
use rustls::ffdhe_groups::FfdheGroup;
use rustls::{Error, NamedGroup, PeerMisbehaved, ProtocolVersion};

const INVALID_SHARE: Error = Error::PeerMisbehaved(PeerMisbehaved::InvalidKeyShare);

#[derive(Debug)]
pub(super) struct X25519MlKem768;

/// Client-side state between the ClientHello and the ServerHello.
struct PendingExchange {
    ml_kem: DecapsulationKey768,
    x25519: Box<dyn ActiveKeyExchange>,
    share: Vec<u8>,
}

impl SupportedKxGroup for X25519MlKem768 {
    fn start(&self) -> Result<Box<dyn ActiveKeyExchange>, Error> {
        let (ml_kem, public) = MlKem768::generate_keypair();
        let x25519 = X25519.start()?;
        let share = [public.to_bytes().as_slice(), x25519.pub_key()].concat();
        Ok(Box::new(PendingExchange { ml_kem, x25519, share }))
    }

    fn start_and_complete(&self, client_share: &[u8]) -> Result<CompletedKeyExchange, Error> {
        let (public, x25519) = client_share.split_last_chunk::<32>().ok_or(INVALID_SHARE)?;
        let (ciphertext, secret) =
            EncapsulationKey768::new_from_slice(public).map_err(|_| INVALID_SHARE)?.encapsulate();
        let x25519 = X25519.start_and_complete(x25519)?;
        Ok(CompletedKeyExchange {
            group: self.name(),
            pub_key: [ciphertext.as_slice(), &x25519.pub_key].concat(),
            secret: [secret.as_slice(), x25519.secret.secret_bytes()].concat().into(),
        })
    }

    fn ffdhe_group(&self) -> Option<FfdheGroup<'static>> {
        None
    }

    fn name(&self) -> NamedGroup {
        NamedGroup::X25519MLKEM768
    }

    fn usable_for_version(&self, version: ProtocolVersion) -> bool {
        version == ProtocolVersion::TLSv1_3
    }
}

impl ActiveKeyExchange for PendingExchange {
    fn complete(self: Box<Self>, server_share: &[u8]) -> Result<SharedSecret, Error> {
        let (ciphertext, x25519) = server_share.split_last_chunk::<32>().ok_or(INVALID_SHARE)?;
        let secret = self.ml_kem.decapsulate_slice(ciphertext).map_err(|_| INVALID_SHARE)?;
        Ok([secret.as_slice(), self.x25519.complete(x25519)?.secret_bytes()].concat().into())
    }

    /// Offers the X25519 part as a share of its own, so that a server without ML-KEM needs no HelloRetryRequest.
    fn hybrid_component(&self) -> Option<(NamedGroup, &[u8])> {
        Some((NamedGroup::X25519, self.x25519.pub_key()))
    }

    fn complete_hybrid_component(self: Box<Self>, server_share: &[u8]) -> Result<SharedSecret, Error> {
        self.x25519.complete(server_share)
    }

    fn pub_key(&self) -> &[u8] {
        &self.share
    }

    fn ffdhe_group(&self) -> Option<FfdheGroup<'static>> {
        None
    }

    fn group(&self) -> NamedGroup {
        NamedGroup::X25519MLKEM768
    }
}
