//! Self-clocked fair queueing (Golestani, 1994): connections that keep requests waiting get equal shares of the cost.
//!
//! A heavy connection gets a smaller share, so that light ones are still served when the capacity is very low.
//!
//! Some requests can be marked as *spared*. They can be served in fair turns while all others stand still.

use alloc::collections::{BTreeMap, BTreeSet};
use core::net::SocketAddr;

use super::{LIGHT_REQUESTS_MAX, RequestId};
use crate::mutants::mutated;

const HEAVY_COST_FACTOR: u64 = 4;

#[derive(Debug)]
pub(super) struct FairQueue<T> {
    /// None of them is empty.
    flows: BTreeMap<SocketAddr, Flow<T>>,
    /// The flows by `finish`.
    order: BTreeSet<(u64, SocketAddr)>,
    /// The same, but only the flows that have spared requests.
    spared_order: BTreeSet<(u64, SocketAddr)>,
    /// All requests by number, which is the order of their arrival.
    arrivals: BTreeSet<(u64, SocketAddr)>,
    virtual_time: u64,
    pub(super) length: u64,
    pub(super) cost: u64,
}

/// The waiting requests of one connection.
#[derive(Debug)]
pub(super) struct Flow<T> {
    /// By number, with their costs.
    pub(super) requests: BTreeMap<u64, (u64, T)>,
    /// The numbers of the spared ones.
    spared: BTreeSet<u64>,
    pub(super) cost: u64,
    /// Stays set until no request waits.
    pub(super) is_heavy: bool,
    /// The virtual time of its next turn.
    finish: u64,
}

impl<T> Default for FairQueue<T> {
    fn default() -> Self {
        Self {
            flows: BTreeMap::new(),
            order: BTreeSet::new(),
            spared_order: BTreeSet::new(),
            arrivals: BTreeSet::new(),
            virtual_time: 0,
            length: 0,
            cost: 0,
        }
    }
}

impl<T> FairQueue<T> {
    pub(super) fn flow(&self, connection: SocketAddr) -> Option<&Flow<T>> {
        self.flows.get(&connection)
    }

    /// About the cost that is served before this flow is empty.
    pub(super) fn cost_ahead(&self, flow: &Flow<T>) -> u64 {
        self.cost.min(flow.cost.saturating_mul(self.flows.len() as u64))
    }

    /// Whether this flow has at least half of the average cost.
    pub(super) fn has_large_share(&self, flow: &Flow<T>) -> bool {
        self.cost / 2 <= self.cost_ahead(flow)
    }

    pub(super) fn push(&mut self, id: RequestId, cost: u64, request: T) {
        let flow = self.flows.entry(id.connection).or_insert_with(|| {
            let finish = self.virtual_time + cost;
            self.order.insert((finish, id.connection));
            Flow { requests: BTreeMap::new(), spared: BTreeSet::new(), cost: 0, is_heavy: false, finish }
        });
        flow.requests.insert(id.number, (cost, request));
        self.arrivals.insert((id.number, id.connection));
        flow.cost += cost;
        flow.is_heavy |= LIGHT_REQUESTS_MAX < flow.requests.len();
        (self.length, self.cost) = (self.length + 1, self.cost + cost);
    }

    /// Marks a waiting request as spared.
    pub(super) fn spare(&mut self, id: RequestId) {
        let flow = self.flows.get_mut(&id.connection).expect("the request is waiting");
        flow.spared.insert(id.number);
        self.spared_order.insert((flow.finish, id.connection));
    }

    /// Like [`Self::peek`], but as if only the spared requests were waiting.
    pub(super) fn peek_spared(&self) -> Option<(RequestId, &T)> {
        let (_, connection) = *self.spared_order.first()?;
        let flow = &self.flows[&connection];
        let number = *flow.spared.first()?;
        let (_, request) = &flow.requests[&number];
        Some((RequestId { connection, number }, request))
    }

    /// The oldest request of the flow whose turn it is.
    pub(super) fn peek(&self) -> Option<(RequestId, &T)> {
        let (_, connection) = *self.order.first()?;
        let (&number, (_, request)) = self.flows[&connection].requests.first_key_value()?;
        Some((RequestId { connection, number }, request))
    }

    /// The oldest request of all flows.
    pub(super) fn oldest(&self) -> Option<(RequestId, &T)> {
        let (number, connection) = *self.arrivals.first()?;
        let (_, request) = &self.flows[&connection].requests[&number];
        Some((RequestId { connection, number }, request))
    }

    /// Removes a request of the flow whose turn it is, and ends that turn.
    pub(super) fn serve(&mut self, id: RequestId) -> Option<T> {
        self.virtual_time = self.flows.get(&id.connection)?.finish;
        let request = self.remove(id);
        if mutated!(HeavyClientKeepsTurn) {
            return request;
        }
        if let Some(flow) = self.flows.get_mut(&id.connection) {
            self.order.remove(&(flow.finish, id.connection));
            let has_spared = self.spared_order.remove(&(flow.finish, id.connection));
            let cost = flow.requests.values().next().map_or(0, |(cost, _)| *cost);
            flow.finish += if flow.is_heavy { HEAVY_COST_FACTOR * cost } else { cost };
            self.order.insert((flow.finish, id.connection));
            if has_spared {
                self.spared_order.insert((flow.finish, id.connection));
            }
        }
        request
    }

    pub(super) fn remove(&mut self, id: RequestId) -> Option<T> {
        let flow = self.flows.get_mut(&id.connection)?;
        let (cost, request) = flow.requests.remove(&id.number)?;
        self.arrivals.remove(&(id.number, id.connection));
        if flow.spared.remove(&id.number) && flow.spared.is_empty() {
            self.spared_order.remove(&(flow.finish, id.connection));
        }
        flow.cost -= cost;
        (self.length, self.cost) = (self.length - 1, self.cost - cost);
        if flow.requests.is_empty() {
            self.order.remove(&(flow.finish, id.connection));
            self.flows.remove(&id.connection);
        }
        Some(request)
    }
}
