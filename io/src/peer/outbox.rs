//! A bounded queue of outgoing messages for one peer and one channel. Pushing never blocks. A stream writer takes a
//! batch, so that small messages go out in one write.

use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};

use detcd_core::ids::Index;
use detcd_core::raft::Message;
use tokio::sync::Notify;

use super::inbox::message_size;
use super::limits;
use crate::memory::{Charge, Consumer, MemoryBudget, Priority};

/// A batch ends once its appends reach this size. The rest stay queued, where a resend can still replace them.
const BATCH_APPEND_BYTES: usize = 1 << 20;

/// A multi-producer, multi-consumer message queue.
#[derive(Debug)]
pub struct Outbox {
    queue: Mutex<Queue>,
    filled: Notify,
    messages_max: usize,
    bytes_max: usize,
    append_bytes_max: usize,
    /// Up to this size, a queue that is full still takes messages for which the peers' account has memory.
    borrowed_bytes_max: usize,
    memory: MemoryBudget,
}

#[derive(Debug)]
struct Queue {
    messages: VecDeque<Message>,
    charge: Charge,
}

/// The queue is full. Holds the rejected message.
#[derive(Debug, Eq, PartialEq)]
pub struct Full(pub Message);

impl Outbox {
    /// Creates an empty queue with these limits, charged to the peers' share of `memory`.
    #[must_use]
    pub fn new(messages_max: usize, bytes_max: usize, memory: &MemoryBudget) -> Self {
        let queue = Mutex::new(Queue { messages: VecDeque::new(), charge: memory.open(Consumer::Peers) });
        let append_bytes_max = bytes_max.min(limits::ByteLimits::of(memory).append_outbox);
        let memory = memory.clone();
        Self { queue, filled: Notify::new(), messages_max, bytes_max, append_bytes_max, borrowed_bytes_max: 0, memory }
    }

    /// Creates the queue of an append stream. It holds two in-flight windows.
    #[must_use]
    pub fn for_appends(memory: &MemoryBudget) -> Self {
        let byte_limits = limits::ByteLimits::of(memory);
        let mut outbox = Self::new(limits::STREAM_MESSAGES_MAX, byte_limits.append_outbox, memory);
        if memory.allows_loans(Consumer::Peers) {
            outbox.borrowed_bytes_max = 2 * byte_limits.in_flight_with_loans;
        }
        outbox
    }

    /// Adds a message.
    ///
    /// # Errors
    /// The queue is full. The last admitted message may exceed the byte limit.
    pub fn push(&self, message: Message) -> Result<(), Full> {
        // Raft retries all other messages. A lost proposal keeps its client waiting for seconds.
        let is_proposal = matches!(message, Message::Propose { .. });
        let messages_max =
            if is_proposal { self.messages_max.max(limits::STREAM_MESSAGES_MAX) } else { self.messages_max };
        // While the append stream is down, appends must not fill the larger queue that is sized for proposals.
        let is_append = matches!(message, Message::Append { .. });
        let bytes_max = if is_append { self.append_bytes_max } else { self.bytes_max };
        let size = message_size(&message);
        let mut queue = self.queue.lock().unwrap_or_else(PoisonError::into_inner);
        let bytes = queue.charge.bytes();
        if messages_max <= queue.messages.len() {
            return Err(Full(message));
        }
        if bytes < bytes_max {
            queue.charge.set(bytes + size);
        } else if self.borrowed_bytes_max <= bytes || !queue.charge.try_grow(size, Priority::Low) {
            return Err(Full(message));
        }
        queue.messages.push_back(message);
        drop(queue);
        self.filled.notify_one();
        Ok(())
    }

    /// Removes the appends whose entries all follow `index`.
    pub fn discard_appends_after(&self, index: Index) {
        let mut queue = self.queue.lock().unwrap_or_else(PoisonError::into_inner);
        queue
            .messages
            .retain(|message| !matches!(message, Message::Append { previous, .. } if index <= previous.index));
        let bytes = queue.messages.iter().map(message_size).sum();
        queue.charge.shrink_to(bytes);
    }

    /// Removes the oldest messages. The caller holds the charge until they are written.
    pub fn take_batch(&self) -> (VecDeque<Message>, Charge) {
        let mut queue = self.queue.lock().unwrap_or_else(PoisonError::into_inner);
        let (mut batch, mut bytes, mut append_bytes) = (VecDeque::new(), 0, 0);
        while append_bytes < BATCH_APPEND_BYTES
            && let Some(message) = queue.messages.pop_front()
        {
            let size = message_size(&message);
            bytes += size;
            if matches!(message, Message::Append { .. }) {
                append_bytes += size;
            }
            batch.push_back(message);
        }
        (batch, queue.charge.split_off(bytes))
    }

    /// Drains the queue, oldest first. The caller holds the charge until the messages are written.
    pub fn take(&self) -> (VecDeque<Message>, Charge) {
        let mut queue = self.queue.lock().unwrap_or_else(PoisonError::into_inner);
        let charge = std::mem::replace(&mut queue.charge, self.memory.open(Consumer::Peers));
        (std::mem::take(&mut queue.messages), charge)
    }

    /// Removes the oldest message.
    pub fn pop(&self) -> Option<Message> {
        let mut queue = self.queue.lock().unwrap_or_else(PoisonError::into_inner);
        let message = queue.messages.pop_front()?;
        let bytes = queue.charge.bytes() - message_size(&message);
        queue.charge.shrink_to(bytes);
        Some(message)
    }

    /// Waits until the queue is not empty.
    pub async fn wait_non_empty(&self) {
        while self.queue.lock().unwrap_or_else(PoisonError::into_inner).messages.is_empty() {
            self.filled.notified().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use detcd_core::ids::{Index, Term};
    use detcd_core::memory::Shares;
    use detcd_core::memory::pressure::Usage;
    use detcd_core::raft::LogPosition;

    use super::*;

    fn message(bytes: usize) -> Message {
        Message::Heartbeat { term: Term(1), commit: Index(1), context: Bytes::from(vec![0; bytes]) }
    }

    #[test]
    fn proposals_get_the_larger_stream_limit() {
        let outbox = Outbox::new(1, usize::MAX, &MemoryBudget::default());
        let proposals = (0..).take_while(|_| outbox.push(Message::Propose { proposals: Vec::new() }).is_ok());
        assert_eq!(proposals.count(), limits::STREAM_MESSAGES_MAX);
    }

    #[test]
    fn appends_get_the_append_limit_in_any_outbox() {
        let memory = MemoryBudget::new(Shares::default().with(Consumer::Peers, 40_000));
        let outbox = Outbox::new(usize::MAX, 40_000, &memory);
        let append = Message::Append {
            term: Term(1),
            previous: LogPosition::ZERO,
            entries: Default::default(),
            commit: Index(0),
        };
        let queued = (0..).take_while(|_| outbox.push(append.clone()).is_ok()).count();
        assert_eq!(queued, 10_000_usize.div_ceil(message_size(&append)));
        assert_eq!(outbox.push(message(0)), Ok(()));
    }

    #[test]
    fn append_stream_holds_the_larger_window_and_borrows_only_free_memory() {
        let shares = Shares::of(0).with(Consumer::Peers, 400_000).with_loans();
        let queued_kb = |usage: fn() -> Usage| {
            let memory = MemoryBudget::with_usage(shares, usage);
            let outbox = Outbox::for_appends(&memory);
            while outbox.push(message(500)).is_ok() {}
            (memory.used(Consumer::Peers) + 5_000) / 10_000 * 10
        };
        assert_eq!(limits::ByteLimits::window(&shares), 300_000);
        assert_eq!(queued_kb(|| Usage { used: 0, limit: 10_000_000 }), 600);
        assert_eq!(queued_kb(|| Usage { used: 7_000_000, limit: 10_000_000 }), 350, "one window needs no loan");
    }

    #[test]
    fn message_stream_holds_all_proposals_that_requests_can_borrow_for() {
        // The measured usage includes the burst.
        let usage = || Usage { used: 32 << 20, limit: 128 << 20 };
        let memory = MemoryBudget::with_usage(Shares::of(64 << 20).with_loans(), usage);
        let outbox = Outbox::new(limits::STREAM_MESSAGES_MAX, limits::ByteLimits::of(&memory).outbox, &memory);
        let mut requests = memory.open(Consumer::Requests);
        // A put is charged twice its size.
        while requests.try_grow(200_000, Priority::High) {
            assert!(outbox.push(message(100_000)).is_ok(), "full at {} bytes", requests.bytes());
        }
        assert!(memory.limit(Consumer::Requests) < requests.bytes());
    }

    #[test]
    fn push_to_full_outbox_returns_the_message() {
        let memory = MemoryBudget::default();
        let outbox = Outbox::new(2, 1000, &memory);
        assert_eq!(outbox.push(message(0)), Ok(()));
        assert_eq!(outbox.push(message(1)), Ok(()));
        assert_eq!(outbox.push(message(2)), Err(Full(message(2))));
        assert_eq!(outbox.take().0, [message(0), message(1)]);
        assert_eq!(outbox.push(message(5000)), Ok(()));
        assert_eq!(outbox.push(message(0)), Err(Full(message(0))));
        let (messages, charge) = outbox.take();
        assert_eq!((messages, memory.used(Consumer::Peers)), ([message(5000)].into(), message_size(&message(5000))));
        drop(charge);
        assert!(outbox.take().0.is_empty() && memory.used(Consumer::Peers) == 0);
        outbox.push(message(1000)).unwrap();
        assert_eq!(outbox.pop(), Some(message(1000)));
        assert_eq!(outbox.pop(), None);
        outbox.push(message(1)).unwrap();
        assert_eq!(outbox.push(message(1)), Ok(()), "popping releases capacity");
    }

    #[tokio::test]
    async fn consumer_wakes_only_when_outbox_is_non_empty() {
        let outbox = std::sync::Arc::new(Outbox::new(2, 1000, &MemoryBudget::default()));
        let consumer = tokio::spawn({
            let outbox = std::sync::Arc::clone(&outbox);
            async move {
                outbox.wait_non_empty().await;
                outbox.take().0.len()
            }
        });
        tokio::task::yield_now().await;
        assert!(!consumer.is_finished());
        outbox.push(message(1)).unwrap();
        outbox.push(message(2)).unwrap();
        assert_eq!(consumer.await.unwrap(), 2);
        // A stale notification must not end the wait.
        outbox.push(message(1)).unwrap();
        let _ = outbox.take();
        tokio::select! {
            biased;
            () = outbox.wait_non_empty() => panic!("the outbox is empty"),
            () = tokio::task::yield_now() => {}
        }
    }
}
