//! The fan-out's progress notifications, requested and periodic.

use detcd_core::watch::{SendResult, StreamId};
use detcd_io::clock::Instant;
use detcd_io::store::backend::Backend;
use tonic::Status;

use super::handle::StreamCommand;
use super::outbox::Outbox;
use super::{Fanout, NO_ID};

impl<B: Backend> Fanout<B> {
    /// Responds to a progress request, or defers it while a watcher catches up. etcd drops it then, and a consistent
    /// read in Kubernetes waits 100 ms for its next request.
    pub(super) fn report_progress(&mut self, stream: StreamId) {
        self.steps.progress_after_catch_up.remove(&stream);
        if let Some((state, revision)) = self.streams.get(&stream).zip(self.watchers.progress(stream)) {
            let _ = state.outbox.offer_progress(NO_ID, revision);
        } else if self.watchers.is_catching_up(stream) {
            self.steps.progress_after_catch_up.insert(stream);
        }
    }

    /// Ends a stream whose client will resume its watchers after their last responses. For a quiet key, that revision
    /// may be compacted, so each watcher that has caught up is first notified of the current one. The notifications
    /// are queued behind its events. An unsynced watcher gets none, because it would skip the events that it lacks.
    pub(super) fn end_resumably(&mut self, stream: StreamId, outbox: &Outbox, status: Status) {
        let revision = self.watchers.position();
        if self.watchers.progress(stream).is_some() {
            // One message serves any number of watchers.
            let _ = outbox.offer_progress(NO_ID, revision);
        } else {
            for watcher in self.watchers.caught_up(stream) {
                let _ = outbox.offer_progress(watcher.id, revision);
            }
        }
        outbox.end(status);
        self.close(stream);
    }

    pub(super) fn report_progress_after_catch_up(&mut self) {
        for stream in std::mem::take(&mut self.steps.progress_after_catch_up) {
            self.report_progress(stream);
        }
    }

    /// Executes the progress requests whose revisions have now been offered, each followed by the stream's deferred
    /// commands up to its next progress request.
    pub(super) fn serve_progress_requests(&mut self) {
        let position = self.watchers.position();
        while let Some((_, stream)) = self.steps.progress_requests.pop_front_if(|(revision, _)| *revision <= position) {
            let mut is_first = true;
            while let Some(command) = self.next_deferred(stream, is_first) {
                self.execute(stream, command);
                is_first = false;
            }
        }
    }

    fn next_deferred(&mut self, stream: StreamId, is_first: bool) -> Option<StreamCommand> {
        let deferred = &mut self.streams.get_mut(&stream)?.deferred;
        deferred.pop_front_if(|command| is_first || !command.reports_progress())
    }

    /// Schedules a stream's next tick, if any of its watchers requested progress notifications.
    pub(super) fn schedule(&mut self, stream: StreamId, now: Instant) {
        let Some(state) = self.streams.get_mut(&stream) else { return };
        if state.next_tick.is_some() || !self.watchers.has_progress_watchers(stream) {
            return;
        }
        let elapsed_ticks = now.duration_since(state.opened).as_nanos() / state.interval.as_nanos().max(1);
        let elapsed_ticks = u32::try_from(elapsed_ticks).unwrap_or(u32::MAX - 1);
        let due = state.opened + state.interval * (elapsed_ticks + 1);
        state.next_tick = Some(due);
        self.ticks.insert((due, stream));
    }

    /// Sends the periodic progress notifications that are due.
    pub(super) fn tick(&mut self, now: Instant) {
        while let Some((due, stream)) = self.ticks.first().copied().filter(|(due, _)| *due <= now) {
            self.ticks.remove(&(due, stream));
            let Some(state) = self.streams.get_mut(&stream) else { continue };
            state.next_tick = None;
            let reports = self.watchers.tick(stream);
            let revision = self.watchers.position();
            // If the outbox cannot take all of them, the next tick starts with the watchers that were skipped.
            let (early, late) = reports.split_at(reports.partition_point(|watcher| watcher.id <= state.last_notified));
            for watcher in late.iter().chain(early) {
                if state.outbox.offer_progress(watcher.id, revision) == SendResult::Full {
                    break;
                }
                state.last_notified = watcher.id;
            }
            self.schedule(stream, now);
        }
    }
}
