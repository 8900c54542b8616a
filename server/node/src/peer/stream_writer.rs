//! Carries a stream that the peer has opened as the body of an HTTP response.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll};

use bytes::Bytes;
use detcd_io::peer::stream::{Encoder, Kind};
use detcd_io::peer::stream_writer::{Attachment, Closed};
use http_body::{Body, Frame};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};

use super::remote::Remote;
use super::timeouts;

/// The body of the response that carries a stream.
#[derive(Debug)]
pub(super) struct StreamBody(pub(super) mpsc::Receiver<Bytes>);

impl Body for StreamBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        self.0.poll_recv(context).map(|chunk| chunk.map(|bytes| Ok(Frame::data(bytes))))
    }
}

/// Writes to a connection until it ends.
pub(super) async fn write(remote: Arc<Remote>, kind: Kind, attachment: Attachment, mut stop: watch::Receiver<bool>) {
    let encoder = Encoder::new(kind, remote.local(), remote.id());
    let stopped = async move { drop(stop.wait_for(|stop| *stop).await) };
    let Closed { reason, has_lost_messages } =
        remote.writer(kind).write(attachment, encoder, heartbeats(), &remote.traffic.sent_bytes, stopped).await;
    if has_lost_messages {
        remote.report_lost();
    }
    tracing::info!("remote-peer-id" = %remote.id(), stream = kind.path(), ?reason, "lost TCP streaming connection with remote peer");
}

/// The stream heartbeat timer. All streams tick at the same instants, so that one wakeup serves them all.
fn heartbeats() -> Interval {
    static EPOCH: LazyLock<Instant> = LazyLock::new(Instant::now);
    let elapsed_ticks = u32::try_from(EPOCH.elapsed().as_nanos() / timeouts::HEARTBEAT.as_nanos()).unwrap_or(0);
    let mut ticks = interval_at(*EPOCH + timeouts::HEARTBEAT * elapsed_ticks.saturating_add(1), timeouts::HEARTBEAT);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    ticks
}
