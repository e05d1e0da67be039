//! What a manager has for all its callers together, and how much of it one of them gets.
//!
//! A node that has gone mad, or somebody who has its certificate, must not shut out the others: nobody holds more
//! than a quarter. That goes for managers too: one that was removed still has its certificate, and what managers pass
//! on for others is complete and stays for a moment only. The control socket has no such limit.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::identity::tls::connect::Connection;

/// One caller gets this part of a room.
const SHARES: usize = 4;

/// Somebody who has a share.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Holder {
    /// A node with a certificate, by its ID.
    Node(String),
    /// Whoever calls from there without a certificate; see [`network`].
    Address(IpAddr),
}

impl Holder {
    /// The holder at the other end of a connection; `None` on the control socket.
    pub fn of(connection: &Connection) -> Option<Holder> {
        match &connection.subject {
            Some(subject) => Some(Holder::Node(subject.node_id.clone())),
            None => {
                let address = connection.remote_addr?.ip();
                Some(Holder::Address(network(address)))
            }
        }
    }
}

/// What counts as one address: a single machine has all those of an IPv6 network of 64 bits.
pub fn network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => {
            let [a, b, c, d, ..] = address.segments();
            IpAddr::V6(Ipv6Addr::new(a, b, c, d, 0, 0, 0, 0))
        }
        v4 => v4,
    }
}

/// A limited number of something.
pub struct Quota {
    max: usize,
    held: Mutex<Held>,
}

#[derive(Default)]
struct Held {
    all: usize,
    by_holder: HashMap<Holder, usize>,
}

impl Quota {
    pub fn new(max: usize) -> Arc<Quota> {
        Arc::new(Quota {
            max,
            held: Mutex::default(),
        })
    }

    /// Takes so much for a caller, unless there is too little left for it.
    pub fn take(self: &Arc<Quota>, holder: Option<Holder>, amount: usize) -> Option<Permit> {
        let mut taken = Permit {
            room: self.clone(),
            holder,
            amount: 0,
        };
        taken.grow_to(amount).then_some(taken)
    }

    #[cfg(test)]
    pub fn left(&self) -> usize {
        self.max - self.held.lock().all
    }
}

/// Part of a room, which is given back when this is dropped.
pub struct Permit {
    room: Arc<Quota>,
    holder: Option<Holder>,
    amount: usize,
}

impl Permit {
    /// Takes as much more as makes this amount. Says whether there was enough.
    pub fn grow_to(&mut self, amount: usize) -> bool {
        let more = amount.saturating_sub(self.amount);
        if more == 0 {
            return true;
        }
        let mut held = self.room.held.lock();
        if held.all + more > self.room.max {
            return false;
        }
        if let Some(holder) = &self.holder {
            let own = held.by_holder.get(holder).copied().unwrap_or(0) + more;
            if own > self.room.max / SHARES {
                return false;
            }
            held.by_holder.insert(holder.clone(), own);
        }
        held.all += more;
        self.amount = amount;
        true
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        if self.amount == 0 {
            return;
        }
        let mut held = self.room.held.lock();
        held.all -= self.amount;
        if let Some(holder) = &self.holder
            && let Some(own) = held.by_holder.get_mut(holder)
        {
            *own -= self.amount;
            if *own == 0 {
                held.by_holder.remove(holder);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use tokio_util::sync::CancellationToken;

    use super::*;

    fn stranger(address: &str) -> Option<Holder> {
        Some(Holder::Address(address.parse().unwrap()))
    }

    #[test]
    fn nobody_gets_more_than_a_quarter() {
        let room = Quota::new(100);
        let mut taken = room.take(stranger("192.0.2.1"), 20).unwrap();
        assert!(room.take(stranger("192.0.2.1"), 6).is_none());
        assert!(taken.grow_to(25) && !taken.grow_to(26));
        assert!(room.take(stranger("192.0.2.1"), 1).is_none());
        let other = room.take(stranger("192.0.2.2"), 25).unwrap();
        assert_eq!(room.left(), 50);
        drop(taken);
        assert_eq!(room.left(), 75);
        let again = room.take(stranger("192.0.2.1"), 25).unwrap();
        drop((other, again));
        assert!(room.held.lock().by_holder.is_empty());
    }

    #[test]
    fn another_address_of_the_same_machine_gives_no_other_share() {
        let holder = |address: &str| {
            let address = SocketAddr::new(address.parse().unwrap(), 5000);
            let connection = Connection::remote(address, &[], CancellationToken::new());
            Holder::of(&connection.unwrap()).unwrap()
        };
        assert_eq!(holder("2001:db8::1"), holder("2001:db8::2:1"));
        assert_ne!(holder("2001:db8::1"), holder("2001:db8:0:1::1"));
        assert_eq!(holder("::ffff:192.0.2.1"), holder("192.0.2.1"));
        assert_ne!(holder("192.0.2.1"), holder("192.0.2.2"));
    }

    #[test]
    fn the_control_socket_is_limited_by_the_room_alone() {
        let room = Quota::new(100);
        let taken = room.take(None, 99).unwrap();
        assert!(room.take(stranger("192.0.2.1"), 2).is_none());
        assert!(room.take(None, 2).is_none());
        drop(taken);
        assert_eq!(room.left(), 100);
    }
}
