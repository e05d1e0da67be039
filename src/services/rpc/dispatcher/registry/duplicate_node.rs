//! Protection against two hosts that share a node's identity, as after copying a disk.
//!
//! A caller at another address does not replace a live session. If the node has only moved, that
//! session misses its next heartbeat, and the caller is admitted. If the heartbeats go on, the
//! caller is a copy. Only the original is then served, also after a reboot or a leadership change,
//! until the copy has stopped calling: it would run the node's tasks again, on outdated volumes.
//!
//! A copied manager refuses to start, so the Engine on the host of the running manager is always the
//! original. Its copy can get the node while the original is away, but loses the node as soon as the
//! original calls.

use std::fmt;
use std::time::Duration;

use tokio::time::Instant;

use crate::api::types::Node;

/// Number of heartbeats that prove that the existing session is still alive. One is not enough,
/// because it may have been in flight when the node changed its address.
const PROVING_HEARTBEATS: u32 = 2;
/// The time without a call after which a refused host is forgotten. Agents retry within 8 s.
const FORGET_AFTER: Duration = Duration::from_secs(60);

const MESSAGE_PREFIX: &str = "in use at two addresses: keeping ";
const MESSAGE_INFIX: &str = ", refusing the copy at ";

/// The addresses of a node that runs twice. `Display` gives the node's status message, through
/// which the next leader and doctor learn of them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Duplicate {
    pub original: String,
    pub copy: String,
}

impl Duplicate {
    pub(crate) fn of(node: &Node) -> Option<Duplicate> {
        let addresses = node.status().message.strip_prefix(MESSAGE_PREFIX)?;
        let (original, copy) = addresses.split_once(MESSAGE_INFIX)?;
        Some(Duplicate {
            original: original.to_owned(),
            copy: copy.to_owned(),
        })
    }
}

impl fmt::Display for Duplicate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Duplicate { original, copy } = self;
        write!(f, "{MESSAGE_PREFIX}{original}{MESSAGE_INFIX}{copy}")
    }
}

/// The answer to a request for a new session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Verdict {
    Admit,
    /// The session at another address may be alive.
    Wait,
    /// This call has shown that a second host uses the node's identity.
    Detected(Duplicate),
    Refuse(Duplicate),
}

/// A second host that asked for a session with this node's identity, and was refused.
enum Rival {
    Suspected { heartbeats_since: u32 },
    Copy(Duplicate),
}

/// The hosts that claim one node's identity.
#[derive(Default)]
pub(super) struct Claims {
    /// The address of the latest session, if known.
    holder: Option<String>,
    /// The refused host, and the time of its latest call.
    rival: Option<(Rival, Instant)>,
}

impl Claims {
    pub(super) fn duplicate(&self) -> Option<&Duplicate> {
        match &self.rival {
            Some((Rival::Copy(duplicate), _)) => Some(duplicate),
            Some((Rival::Suspected { .. }, _)) | None => None,
        }
    }

    pub(super) fn set_duplicate(&mut self, duplicate: Duplicate, now: Instant) {
        self.rival = Some((Rival::Copy(duplicate), now));
    }

    /// Records a new session, and clears an unconfirmed suspicion of a second host. A single agent
    /// may have called from both addresses, through two managers.
    pub(super) fn record_session(&mut self, host: Option<String>) {
        self.holder = host;
        self.rival
            .take_if(|(rival, _)| matches!(rival, Rival::Suspected { .. }));
    }

    pub(super) fn record_heartbeat(&mut self) {
        if let Some((Rival::Suspected { heartbeats_since }, _)) = &mut self.rival {
            *heartbeats_since = heartbeats_since.saturating_add(1);
        }
    }

    /// Forgets a refused host that has stopped calling. Returns true if it was a confirmed copy.
    pub(super) fn forget_silent_rival(&mut self, now: Instant) -> bool {
        let rival = self.rival.take_if(|(_, at)| now >= *at + FORGET_AFTER);
        matches!(rival, Some((Rival::Copy(_), _)))
    }

    /// Records that the original is known to be at `host`. An earlier verdict for another host,
    /// which had only been the first to call, is dropped.
    pub(super) fn confirm_original(&mut self, host: &str) {
        if self
            .duplicate()
            .is_some_and(|duplicate| duplicate.original != host)
        {
            self.rival = None;
        }
    }

    /// Decides whether a caller at `host` gets a session. `is_live` is whether the node already has
    /// a session that seems healthy.
    pub(super) fn judge(&mut self, host: &str, is_live: bool, now: Instant) -> Verdict {
        self.forget_silent_rival(now);

        // Once a copy has been detected, only the original host is admitted.
        if let Some((Rival::Copy(duplicate), called_at)) = &mut self.rival {
            if host == duplicate.original {
                return Verdict::Admit;
            }
            if host == duplicate.copy {
                *called_at = now;
            }
            return Verdict::Refuse(duplicate.clone());
        }

        // There is a conflict only if another host has a live session.
        let Some(original) = self
            .holder
            .clone()
            .filter(|holder| is_live && holder != host)
        else {
            return Verdict::Admit;
        };

        // The node may just have changed its address. Only further heartbeats on the existing
        // session prove that there are two hosts.
        let heartbeats_since = match self.rival {
            Some((Rival::Suspected { heartbeats_since }, _)) => heartbeats_since,
            _ => 0,
        };
        if heartbeats_since < PROVING_HEARTBEATS {
            self.rival = Some((Rival::Suspected { heartbeats_since }, now));
            return Verdict::Wait;
        }

        let copy = host.to_owned();
        let duplicate = Duplicate { original, copy };
        self.set_duplicate(duplicate.clone(), now);
        Verdict::Detected(duplicate)
    }
}
