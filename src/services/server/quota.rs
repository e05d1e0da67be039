//! Per-caller shares of a resource, and per-caller rates.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use lru::LruCache;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::turn::Turns;
use crate::api::types::NodeRole;
use crate::identity::Caller;

/// Maximum number of callers that a [`RateLimiter`] tracks.
const RATED_CALLERS_MAX: usize = 65_536;
/// The factor by which the per-caller limit shrinks once a [`Quota`] is three quarters used.
const SCARCE_DIVISOR: usize = 32;

/// The caller that a permit or a request is charged to.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Holder {
    /// A node with a certificate, by its ID.
    Node(String),
    /// An anonymous caller; see [`Holder::address`].
    Address(IpAddr),
}

impl Holder {
    /// Returns the holder for an address. IPv6 is truncated to /64, as one host may own a /64.
    pub(crate) fn address(address: IpAddr) -> Holder {
        Holder::Address(match address.to_canonical() {
            IpAddr::V6(address) => {
                let [a, b, c, d, ..] = address.segments();
                IpAddr::V6(Ipv6Addr::new(a, b, c, d, 0, 0, 0, 0))
            }
            v4 => v4,
        })
    }

    /// Returns the holder for a worker or an anonymous caller, and `None` for any other.
    pub(crate) fn untrusted(caller: &Caller) -> Option<Holder> {
        if caller.local {
            return None;
        }
        match caller.role {
            Some(NodeRole::Manager) => None,
            Some(NodeRole::Worker) => Some(Holder::Node(caller.node_id.clone())),
            None => {
                let address = caller.remote_addr.map(|address| address.ip());
                let address = address.unwrap_or(Ipv6Addr::UNSPECIFIED.into());
                Some(Holder::address(address))
            }
        }
    }
}

/// A limit on the amount that each caller uses in a period, which starts with its first use.
pub(crate) struct RateLimiter {
    max: usize,
    period: Duration,
    /// The end of each caller's period, and the amount used in it.
    periods: Mutex<LruCache<Option<Holder>, (Instant, usize)>>,
}

impl RateLimiter {
    pub(crate) fn new(max: usize, period: Duration) -> RateLimiter {
        RateLimiter {
            max,
            period,
            periods: Mutex::new(LruCache::unbounded()),
        }
    }

    /// Returns the end of the holder's period, if it has used up its amount.
    pub(crate) fn blocked_until(&self, holder: &Option<Holder>) -> Option<Instant> {
        let (end, used) = *self.periods.lock().peek(holder)?;
        (used >= self.max && end > Instant::now()).then_some(end)
    }

    pub(crate) fn charge(&self, holder: &Option<Holder>, amount: usize) {
        let mut periods = self.periods.lock();
        let now = Instant::now();

        // Drop expired periods, and the oldest if the table is full. Lookups only peek, so the LRU
        // order is the order in which the periods began.
        while periods.len() >= RATED_CALLERS_MAX
            || periods.peek_lru().is_some_and(|(_, (end, _))| *end <= now)
        {
            periods.pop_lru();
        }

        match periods.peek_mut(holder) {
            Some((_, used)) => *used += amount,
            None => drop(periods.push(holder.clone(), (now + self.period, amount))),
        }
    }
}

/// A limit on the average rate of one client's work, which delays the client instead of refusing
/// it.
pub(crate) struct Pace {
    per_second: usize,
    /// The time until which the earlier work has used up the rate.
    used_until: Mutex<Instant>,
}

impl Pace {
    /// The burst size: after an idle period, this much time's worth of work runs without delay.
    const BURST: Duration = Duration::from_secs(16);

    pub(crate) fn new(per_second: usize) -> Pace {
        Pace {
            per_second,
            used_until: Mutex::new(Instant::now()),
        }
    }

    pub(crate) fn charge(&self, amount: usize) {
        let cost = Duration::from_secs_f64(amount as f64 / self.per_second as f64);
        let mut used_until = self.used_until.lock();
        *used_until = Instant::now().max(*used_until) + cost;
    }

    /// Waits until the work that has been charged so far is within the rate.
    pub(crate) async fn wait(&self) {
        let backlog = self.used_until.lock().duration_since(Instant::now());
        if backlog > Pace::BURST {
            tokio::time::sleep(backlog - Pace::BURST).await;
        }
    }
}

/// A fixed amount of a resource, of which each caller may hold a part. The last quarter is only for
/// callers that hold little, so that a few greedy ones cannot starve the others.
pub(crate) struct Quota {
    max: usize,
    holder_max: usize,
    usage: Mutex<Usage>,
}

#[derive(Default)]
struct Usage {
    total: usize,
    by_holder: HashMap<Holder, usize>,
    /// The fair-scheduling queues, created on demand by [`Permit::turns`].
    turns: HashMap<Holder, Turns>,
}

impl Quota {
    pub(crate) fn new(max: usize, holder_max: usize) -> Arc<Quota> {
        Arc::new(Quota {
            max,
            holder_max,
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
        let mut permit = self.empty_permit(holder);
        permit.grow_to(amount).then_some(permit)
    }

    /// Returns a permit that holds nothing until it grows.
    pub(crate) fn empty_permit(self: &Arc<Quota>, holder: Option<Holder>) -> Permit {
        Permit {
            quota: self.clone(),
            holder,
            amount: 0,
        }
    }
}

/// An acquired part of a quota, released on drop.
pub(crate) struct Permit {
    quota: Arc<Quota>,
    holder: Option<Holder>,
    amount: usize,
}

impl Permit {
    /// Returns the fair-scheduling queue of this permit's holder. The permit must not be empty, or
    /// the queue would never be removed.
    pub(crate) fn turns(&self) -> Option<Turns> {
        let holder = self.holder.clone()?;
        let mut usage = self.quota.usage.lock();
        Some(usage.turns.entry(holder).or_default().clone())
    }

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
            let is_scarce = usage.total + increase > self.quota.max - self.quota.max / 4;
            let divisor = if is_scarce { SCARCE_DIVISOR } else { 1 };
            if holder_usage > self.quota.holder_max.div_ceil(divisor) {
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
                usage.turns.remove(holder);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn anonymous(address: &str) -> Option<Holder> {
        Some(Holder::Address(address.parse().unwrap()))
    }

    #[test]
    fn caller_is_capped_at_its_share() {
        let quota = Quota::new(100, 25);
        let mut permit = quota.try_acquire(anonymous("192.0.2.1"), 20).unwrap();
        assert!(quota.try_acquire(anonymous("192.0.2.1"), 6).is_none());
        assert!(permit.grow_to(25) && !permit.grow_to(26));
        assert!(quota.try_acquire(anonymous("192.0.2.1"), 1).is_none());
        let other = quota.try_acquire(anonymous("192.0.2.2"), 25).unwrap();
        assert_eq!(quota.usage.lock().total, 50);
        drop(permit);
        assert_eq!(quota.usage.lock().total, 25);
        let again = quota.try_acquire(anonymous("192.0.2.1"), 25).unwrap();
        assert!(again.turns().is_some());
        drop((other, again));
        assert!(quota.usage.lock().turns.is_empty());
        assert!(quota.usage.lock().by_holder.is_empty());
    }

    #[test]
    fn last_quarter_is_left_to_modest_callers() {
        let quota = Quota::new(4096, 128);
        let mut permits = Vec::new();
        let granted = Vec::from_iter((0..300).map(|number| {
            let mut permit = quota.empty_permit(Some(Holder::Node(number.to_string())));
            while permit.grow_to(permit.amount + 1) {}
            let amount = permit.amount;
            permits.push(permit);
            amount
        }));
        assert_eq!(granted, [&[128; 24][..], &[4; 256], &[0; 20]].concat());
    }

    #[test]
    fn addresses_of_one_host_share_a_cap() {
        let holder = |address: &str| Holder::address(address.parse().unwrap());
        assert_eq!(holder("2001:db8::1"), holder("2001:db8::2:1"));
        assert_ne!(holder("2001:db8::1"), holder("2001:db8:0:1::1"));
        assert_eq!(holder("::ffff:192.0.2.1"), holder("192.0.2.1"));
        assert_ne!(holder("192.0.2.1"), holder("192.0.2.2"));
    }

    #[tokio::test(start_paused = true)]
    async fn rate_is_limited_per_caller_and_period() {
        let period = Duration::from_secs(60);
        let (limiter, start) = (RateLimiter::new(10, period), Instant::now());
        let caller = anonymous("192.0.2.1");
        for _ in 0..10 {
            assert_eq!(limiter.blocked_until(&caller), None);
            limiter.charge(&caller, 1);
            tokio::time::advance(Duration::from_secs(1)).await;
        }
        assert_eq!(limiter.blocked_until(&caller), Some(start + period));
        assert_eq!(limiter.blocked_until(&anonymous("192.0.2.2")), None);
        tokio::time::sleep_until(start + period).await;
        assert_eq!(limiter.blocked_until(&caller), None);
        limiter.charge(&caller, 9);
        assert_eq!(limiter.blocked_until(&caller), None);
    }

    #[tokio::test(start_paused = true)]
    async fn rate_limiter_forgets_old_callers() {
        let limiter = RateLimiter::new(1, Duration::from_secs(1));
        for number in 0..RATED_CALLERS_MAX + 10 {
            limiter.charge(&Some(Holder::Node(number.to_string())), 1);
        }
        assert_eq!(limiter.periods.lock().len(), RATED_CALLERS_MAX);
        tokio::time::advance(Duration::from_secs(1)).await;
        limiter.charge(&None, 1);
        assert_eq!(limiter.periods.lock().len(), 1);
    }

    #[test]
    fn control_socket_has_no_per_caller_cap() {
        let quota = Quota::new(100, 25);
        let permit = quota.try_acquire(None, 99).unwrap();
        assert!(quota.try_acquire(anonymous("192.0.2.1"), 2).is_none());
        assert!(quota.try_acquire(None, 2).is_none());
        drop(permit);
        assert_eq!(quota.usage.lock().total, 0);
    }
}
