//! The simulated addresses of members.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

/// The address of the member at `slot`.
#[must_use]
pub fn ip(slot: usize) -> IpAddr {
    let last = u8::try_from(slot + 1).expect("the slot fits in an IPv4 octet");
    Ipv4Addr::new(10, 0, 0, last).into()
}

const CLIENT_PORT: u16 = 2379;

/// Returns the client address of the member with this index. A single member has index 0.
#[must_use]
pub fn address(index: usize) -> SocketAddr {
    SocketAddr::new(ip(index), CLIENT_PORT)
}
