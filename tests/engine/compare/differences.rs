//! The intentional differences from SwarmKit. The comparison must find exactly these.

use Reason::{OlderEngine, SwarmKitBug};
use std::fmt;
use tonic::Code;

/// A case for which the Engine and our manager return different gRPC status codes.
pub struct Difference {
    /// The name of the case.
    pub case: &'static str,
    pub engine_code: Code,
    pub our_code: Code,
    pub reason: Reason,
}

/// The reason for a difference.
#[derive(Clone, Copy)]
pub enum Reason {
    /// A SwarmKit bug that we do not reproduce.
    SwarmKitBug(&'static str),
    /// The reference Engine predates this part of the API.
    OlderEngine(&'static str),
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SwarmKitBug(bug) => write!(f, "SwarmKit bug: {bug}"),
            OlderEngine(part) => write!(f, "the Engine is older: {part}"),
        }
    }
}

const fn differs(
    case: &'static str,
    engine_code: Code,
    our_code: Code,
    reason: Reason,
) -> Difference {
    Difference {
        case,
        engine_code,
        our_code,
        reason,
    }
}

const CONSTRAINT: Reason = SwarmKitBug("a malformed constraint returns the code Unknown");
const DURATION: Reason = SwarmKitBug("a malformed duration returns the code Unknown");
const UPDATE_CONFIG: Reason =
    SwarmKitBug("the rollback config is not checked, and NaN passes as a ratio");
const TEMPLATE_LABEL: Reason = SwarmKitBug("a template may not use the labels of its own spec");
const ENUM: Reason = SwarmKitBug("unknown values of enumerations are stored");
const NETWORK: Reason = SwarmKitBug("it stores a service whose network does not exist");
const PORT: Reason = SwarmKitBug("ports above 65535 are stored");
const TICKS: Reason = SwarmKitBug("raft ticks that allow no election are accepted");
const NAME_CONFLICT: Reason = SwarmKitBug("a network name conflict returns the code Unknown");

const NO_VOLUMES: Reason = OlderEngine("Docker Engine 20.10 has no cluster volumes");

use Code::{AlreadyExists, InvalidArgument, Ok, Unimplemented, Unknown};

/// Each entry gives the case, the Engine's code, our code and the reason.
#[rustfmt::skip] // One difference per line.
pub const DIFFERENCES: &[Difference] = &[
    differs("malformed restart delay", Unknown, InvalidArgument, DURATION),
    differs("malformed health check interval", Unknown, InvalidArgument, DURATION),
    differs("malformed update monitor", Unknown, InvalidArgument, DURATION),
    differs("unknown restart condition", Ok, InvalidArgument, ENUM),
    differs("unknown update order", Ok, InvalidArgument, ENUM),
    differs("unknown publish mode", Ok, InvalidArgument, ENUM),
    differs("unknown protocol", Ok, InvalidArgument, ENUM),
    differs("unknown availability", Ok, InvalidArgument, ENUM),
    differs("constraint without operator", Unknown, InvalidArgument, CONSTRAINT),
    differs("constraint with blank key", Unknown, InvalidArgument, CONSTRAINT),
    differs("template with a label of the spec", InvalidArgument, Ok, TEMPLATE_LABEL),
    differs("failure ratio NaN", Ok, InvalidArgument, UPDATE_CONFIG),
    differs("negative rollback delay", Ok, InvalidArgument, UPDATE_CONFIG),
    differs("published port 70000", Ok, InvalidArgument, PORT),
    differs("target port 70000", Ok, InvalidArgument, PORT),
    differs("attached to an unknown network", Ok, InvalidArgument, NETWORK),
    differs("election tick 1, heartbeat tick 10", Ok, InvalidArgument, TICKS),
    differs("create network again", Unknown, AlreadyExists, NAME_CONFLICT),

    differs("create volume", Unimplemented, InvalidArgument, NO_VOLUMES),
    differs("list volumes", Unimplemented, Ok, NO_VOLUMES),
];
