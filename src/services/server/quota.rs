//! Shared resource limits with a per-caller cap.
//!
//! No caller may hold more than a quarter of a quota, so a faulty or compromised node cannot lock
//! out the others. Managers are capped too, because a removed manager still has its certificate.
//!
//! A follower that forwards for many nodes counts as one caller on the leader. It stays below its
//! cap, because it forwards a request only after receiving all of it, so the leader holds the
//! permit only briefly. The control socket has no per-caller cap.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::identity::tls::connect::Connection;

/// One caller may hold `1 / SHARES` of a quota.
const SHARES: usize = 4;

/// The caller that a permit is charged to.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Holder {
    /// A node with a certificate, by its ID.
    Node(String),
    /// An anonymous caller, by source address; see [`rate_limit_key`].
    Address(IpAddr),
}

impl Holder {
    /// Returns the holder for a connection, or `None` on the control socket.
    pub(crate) fn of(connection: &Connection) -> Option<Holder> {
        match &connection.subject {
            Some(subject) => Some(Holder::Node(subject.node_id.clone())),
            None => {
                let address = connection.remote_addr?.ip();
                Some(Holder::Address(rate_limit_key(address)))
            }
        }
    }
}

/// Normalizes an address for rate limiting. IPv6 is truncated to /64, as one host may own a /64.
pub(crate) fn rate_limit_key(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => {
            let [a, b, c, d, ..] = address.segments();
            IpAddr::V6(Ipv6Addr::new(a, b, c, d, 0, 0, 0, 0))
        }
        v4 => v4,
    }
}

/// A fixed amount of a resource.
pub(crate) struct Quota {
    max: usize,
    usage: Mutex<Usage>,
}

#[derive(Default)]
struct Usage {
    total: usize,
    by_holder: HashMap<Holder, usize>,
}

impl Quota {
    pub(crate) fn new(max: usize) -> Arc<Quota> {
        Arc::new(Quota {
            max,
            usage: Mutex::default(),
        })
    }

    /// Acquires `amount` for `holder`, or returns `None` if that would exceed a limit. Without a
    /// holder, only the total is limited.
    pub(crate) fn try_acquire(
        self: &Arc<Quota>,
        holder: Option<Holder>,
        amount: usize,
    ) -> Option<Permit> {
        let mut permit = Permit {
            quota: self.clone(),
            holder,
            amount: 0,
        };
        permit.grow_to(amount).then_some(permit)
    }

    #[cfg(test)]
    pub(crate) fn available(&self) -> usize {
        self.max - self.usage.lock().total
    }
}

/// An acquired part of a quota, released on drop.
pub(crate) struct Permit {
    quota: Arc<Quota>,
    holder: Option<Holder>,
    amount: usize,
}

impl Permit {
    /// Grows the permit to `amount`. Returns false, changing nothing, if that exceeds a limit.
    pub(crate) fn grow_to(&mut self, amount: usize) -> bool {
        let increase = amount.saturating_sub(self.amount);
        if increase == 0 {
            return true;
        }
        let mut usage = self.quota.usage.lock();
        if usage.total + increase > self.quota.max {
            return false;
        }
        if let Some(holder) = &self.holder {
            let holder_usage = usage.by_holder.get(holder).copied().unwrap_or(0) + increase;
            if holder_usage > self.quota.max / SHARES {
                return false;
            }
            usage.by_holder.insert(holder.clone(), holder_usage);
        }
        usage.total += increase;
        self.amount = amount;
        true
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        if self.amount == 0 {
            return;
        }
        let mut usage = self.quota.usage.lock();
        usage.total -= self.amount;
        if let Some(holder) = &self.holder
            && let Some(holder_usage) = usage.by_holder.get_mut(holder)
        {
            *holder_usage -= self.amount;
            if *holder_usage == 0 {
                usage.by_holder.remove(holder);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use tokio_util::sync::CancellationToken;

    use super::*;

    fn anonymous(address: &str) -> Option<Holder> {
        Some(Holder::Address(address.parse().unwrap()))
    }

    #[test]
    fn caller_is_capped_at_a_quarter() {
        let quota = Quota::new(100);
        let mut permit = quota.try_acquire(anonymous("192.0.2.1"), 20).unwrap();
        assert!(quota.try_acquire(anonymous("192.0.2.1"), 6).is_none());
        assert!(permit.grow_to(25) && !permit.grow_to(26));
        assert!(quota.try_acquire(anonymous("192.0.2.1"), 1).is_none());
        let other = quota.try_acquire(anonymous("192.0.2.2"), 25).unwrap();
        assert_eq!(quota.available(), 50);
        drop(permit);
        assert_eq!(quota.available(), 75);
        let again = quota.try_acquire(anonymous("192.0.2.1"), 25).unwrap();
        drop((other, again));
        assert!(quota.usage.lock().by_holder.is_empty());
    }

    #[test]
    fn addresses_of_one_host_share_a_cap() {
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
    fn control_socket_has_no_per_caller_cap() {
        let quota = Quota::new(100);
        let permit = quota.try_acquire(None, 99).unwrap();
        assert!(quota.try_acquire(anonymous("192.0.2.1"), 2).is_none());
        assert!(quota.try_acquire(None, 2).is_none());
        drop(permit);
        assert_eq!(quota.available(), 100);
    }
}
