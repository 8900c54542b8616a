//! The TCP gateway. It forwards each connection to one endpoint, without terminating TLS.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use detcd_common::tls::settings::Protocol;
use detcd_io::boot::url::Url;
use detcd_node::frontend::{Connector, Port, Socket};

use super::dial::{self, DIAL_TIMEOUT};
use super::flags::Flags;
use crate::service::lock;

/// An endpoint of weight 0 gets this fraction of the connections of one with weight 1 (RFC 2782: "very small").
const WEIGHT_SCALE: i64 = 100;

#[derive(Default)]
struct Candidate {
    priority: u16,
    weight: u16,
    has_failed: bool,
    credit: i64,
}

/// Smooth weighted round-robin within the best priority. Failed endpoints are the last resort.
fn pick(candidates: &mut [Candidate], tried: &[usize]) -> Option<usize> {
    let rank = |candidate: &Candidate| (candidate.has_failed, candidate.priority);
    let mut eligible: Vec<_> = candidates.iter_mut().enumerate().filter(|(index, _)| !tried.contains(index)).collect();
    let best = eligible.iter().map(|(_, candidate)| rank(candidate)).min()?;
    eligible.retain(|(_, candidate)| rank(candidate) == best);
    let mut total = 0;
    for (_, candidate) in &mut eligible {
        let share = (i64::from(candidate.weight) * WEIGHT_SCALE).max(1);
        candidate.credit += share;
        total += share;
    }
    let (index, chosen) = eligible.into_iter().min_by_key(|(_, candidate)| -candidate.credit)?;
    chosen.credit -= total;
    Some(index)
}

struct Gateway {
    urls: Vec<Url>,
    candidates: Mutex<Vec<Candidate>>,
    connector: Connector,
}

pub(super) async fn start(flags: &Flags) -> Result<(), String> {
    let connector = Connector::default();
    let own = dial::listen_url(flags.text("listen-addr"), false)?;
    let own_addresses = connector.resolve(&own, DIAL_TIMEOUT).await.unwrap_or_default();
    let is_own = |address: &SocketAddr| {
        let covers =
            |own: &SocketAddr| own.ip() == address.ip() || own.ip().is_unspecified() && address.ip().is_loopback();
        own_addresses.iter().any(|own| own.port() == address.port() && covers(own))
    };
    let (mut urls, mut candidates) = (Vec::new(), Vec::new());
    for dial::Endpoint { url, priority, weight } in dial::endpoints(flags, "trusted-ca-file", false).await? {
        if connector.resolve(&url, DIAL_TIMEOUT).await.unwrap_or_default().iter().any(is_own) {
            return Err(format!("SRV or endpoint ({url}) should not resolve to the gateway listen addr; change one"));
        }
        urls.push(url);
        candidates.push(Candidate { priority, weight, ..Candidate::default() });
    }
    let port = Port::bind("client", &own, None, &Protocol::default()).await?;
    let endpoints = urls.iter().map(Url::authority).collect::<Vec<_>>().join(",");
    let gateway = Arc::new(Gateway { urls, candidates: Mutex::new(candidates), connector });
    let retry_delay = flags.duration("retry-delay").unwrap_or(Duration::from_mins(5));
    for index in 0..gateway.urls.len() {
        tokio::spawn(Arc::clone(&gateway).retry(index, retry_delay));
    }
    tokio::spawn(port.serve_sockets(move |client| Arc::clone(&gateway).forward(client)));
    tracing::info!(endpoints, "ready to proxy client requests");
    Ok(())
}

impl Gateway {
    async fn forward(self: Arc<Self>, mut client: Box<dyn Socket>) {
        let mut tried = Vec::new();
        loop {
            let Some(index) = pick(&mut lock(&self.candidates), &tried) else { return };
            if let Some(mut member) = self.connect(index).await {
                // An error closes both sockets, which reports it to both sides.
                let _ = tokio::io::copy_bidirectional(&mut client, &mut member).await;
                return;
            }
            tried.push(index);
        }
    }

    async fn connect(&self, index: usize) -> Option<Box<dyn Socket>> {
        let result = self.connector.connect(&self.urls[index], DIAL_TIMEOUT).await;
        let had_failed = std::mem::replace(&mut lock(&self.candidates)[index].has_failed, result.is_err());
        let address = self.urls[index].authority();
        match &result {
            Ok(_) if had_failed => tracing::info!(address, "activated"),
            Err(error) if !had_failed => tracing::warn!(address, %error, "deactivated endpoint"),
            _ => {}
        }
        result.ok()
    }

    async fn retry(self: Arc<Self>, index: usize, delay: Duration) {
        loop {
            tokio::time::sleep(delay).await;
            if lock(&self.candidates)[index].has_failed {
                self.connect(index).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn picks_follow_liveness_then_priority_then_weight() {
        let mut candidates = [(0, 9, true), (1, 3, false), (1, 1, false), (1, 0, false), (2, 9, false)]
            .map(|(priority, weight, has_failed)| Candidate { priority, weight, has_failed, credit: 0 });
        let mut counts = [0; 5];
        (0..401).for_each(|_| counts[pick(&mut candidates, &[]).unwrap()] += 1);
        assert_eq!(counts, [0, 300, 100, 1, 0]);
        assert_eq!([3, 4, 5].map(|count| pick(&mut candidates, &[1, 2, 3, 4, 0][..count])), [Some(4), Some(0), None]);
    }
}
