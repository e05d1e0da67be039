//! The leader's `RaftMembership` service: `Join` and `Leave`.
//!
//! A joiner's identity comes from its certificate. The leader dials it back to check its address
//! and to read its raft ID and last index, and then adds it as a learner.
//!
//! A copy of a running member is rejected. So is a Docker Engine, recognized by its missing `Peer`
//! service, except during a migration. Engines do not support learners, so a group with an Engine
//! adds every joiner as a voter.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use tonic::metadata::MetadataValue;
use tonic::{Request, Response, Status};

use super::handshake::{self, Capabilities, Hello, Rejection};
use crate::api::types::raft_membership_server::RaftMembership;
use crate::api::types::{JoinRequest, JoinResponse, LeaveRequest, LeaveResponse, RaftMember};
use crate::identity::tls::connect::connect_manager;
use crate::identity::{Caller, SecurityConfig};
use crate::raft::convert::ChangeKind;
use crate::raft::error::RaftError;
use crate::raft::handle::{Handle, MemberView};
use crate::raft::membership::Members;
use crate::raft::membership::bootstrap::new_raft_id;

/// The metadata key that marks a rejection as permanent.
pub(crate) const METADATA_NO_RETRY: &str = "swarm-no-retry";
/// The timeout for dialing a joiner back.
const DIAL_BACK_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for probing a member's previous address.
const DUPLICATE_PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// SwarmKit's error text for an unreachable joiner.
const UNREACHABLE: &str =
    "could not connect to prospective new cluster member using its advertised address";

/// A probe of the manager at an address.
pub(crate) trait DialBack: Send + Sync + 'static {
    /// Returns the manager's capabilities, or `None` for a Docker Engine. Fails if it is unhealthy.
    fn probe(&self, addr: String) -> BoxFuture<'_, Result<Option<Capabilities>, Status>>;
}

/// A [`DialBack`] that authenticates with this manager's certificate.
pub(crate) struct SecureDialBack(pub Arc<SecurityConfig>);

impl DialBack for SecureDialBack {
    fn probe(&self, addr: String) -> BoxFuture<'_, Result<Option<Capabilities>, Status>> {
        Box::pin(async move {
            let probe = async {
                let channel = connect_manager(&self.0, &addr).await;
                let channel = channel.map_err(|error| Status::unavailable(error.to_string()))?;
                if handshake::is_serving(channel.clone()).await? {
                    handshake::fetch_capabilities(channel).await
                } else {
                    Err(Status::unknown(handshake::NOT_SERVING))
                }
            };
            tokio::time::timeout(DIAL_BACK_TIMEOUT, probe)
                .await
                .unwrap_or_else(|_| Err(Status::deadline_exceeded("no answer in 5 s")))
        })
    }
}

/// Converts an error to `UNKNOWN`, as SwarmKit returns it.
pub(crate) fn unknown_status(error: RaftError) -> Status {
    Status::unknown(error.to_string())
}

fn rejection(error: RaftError) -> Status {
    Status::failed_precondition(error.to_string())
}

/// Returns a rejection that the caller should not retry.
fn permanent_rejection(text: String) -> Status {
    let mut status = Status::failed_precondition(text);
    let yes = MetadataValue::from_static("yes");
    status.metadata_mut().insert(METADATA_NO_RETRY, yes);
    status
}

/// Validates a joiner's address, replacing an unspecified IP with the caller's.
fn joiner_address(requested: &str, caller: Option<SocketAddr>) -> Result<String, Status> {
    let invalid =
        || Status::invalid_argument(format!("invalid address {requested} in raft join request"));
    let (host, port) = requested.rsplit_once(':').ok_or_else(invalid)?;
    let port: u16 = port.parse().map_err(|_| invalid())?;
    let host = host.trim_start_matches('[').trim_end_matches(']');
    if host.is_empty() || port == 0 {
        return Err(invalid());
    }

    match (host.parse::<IpAddr>(), caller) {
        (Ok(ip), Some(caller)) if ip.is_unspecified() => {
            Ok(SocketAddr::new(caller.ip(), port).to_string())
        }
        (Ok(ip), None) if ip.is_unspecified() => Err(invalid()),
        _ => Ok(requested.to_owned()),
    }
}

/// The configuration changes that admit a joiner.
#[derive(Debug, PartialEq)]
pub(crate) struct JoinPlan {
    /// The raft ID that the joiner must use.
    pub raft_id: u64,
    pub changes: Vec<(ChangeKind, RaftMember)>,
}

/// Plans the admission of a joiner whose log ends at `last_index`. `views` is the leader's view of
/// the members, taken before that index was read. Repeating a completed join changes nothing.
///
/// The joiner gets `fresh_id` if it cannot keep its own: the ID is taken or removed, or the
/// joiner's log comes from another group or lacks entries that the joiner may have acknowledged.
pub(crate) fn plan_join(
    members: &Members,
    views: &[MemberView],
    joiner: RaftMember,
    last_index: u64,
    fresh_id: u64,
) -> JoinPlan {
    let raft_id = joiner.raft_id;
    let rolled_back = views
        .iter()
        .any(|view| view.raft_id == raft_id && view.max_acked_index > last_index);

    // An intact member at most changes its address. A newcomer with an empty log keeps the ID that
    // it has proposed.
    let raft_id = match members.member(raft_id) {
        Some(member) if member.node_id == joiner.node_id && !rolled_back => {
            let update = (member.addr != joiner.addr).then_some((ChangeKind::Update, joiner));
            return JoinPlan {
                raft_id,
                changes: update.into_iter().collect(),
            };
        }
        None if raft_id != 0 && last_index == 0 && !members.is_removed(raft_id) => raft_id,
        _ => fresh_id,
    };

    // A node has one member, so its earlier raft IDs are removed first.
    let mut changes: Vec<_> = members
        .members()
        .filter(|member| member.node_id == joiner.node_id)
        .map(|member| (ChangeKind::Remove, member.clone()))
        .collect();
    changes.push((ChangeKind::AddLearner, RaftMember { raft_id, ..joiner }));
    JoinPlan { raft_id, changes }
}

/// Fails if the join would replace an existing member's raft ID at an unsafe time. `runs_raft` is
/// true if the joiner's raft member is running, and has called `Join` only to update its address.
fn check_replacement(
    views: &[MemberView],
    joiner: &Capabilities,
    runs_raft: bool,
) -> Result<(), Status> {
    // Until a member responds to this leader, lag cannot be told apart from lost entries.
    let has_not_responded =
        |view: &MemberView| view.raft_id == joiner.raft_id && view.match_index == 0;
    if runs_raft && views.iter().any(has_not_responded) {
        return Err(Status::unavailable(
            "the member has not responded to this leader yet",
        ));
    }

    // With two voters, the removal of the old raft ID commits only if that member acknowledges it,
    // and it is not running. The removal would stay in the log, and commit unexpectedly if the node
    // were started with its old data again.
    let voters: Vec<_> = views.iter().filter(|view| !view.learner).collect();
    if !runs_raft && voters.len() == 2 && voters.iter().any(|view| view.node_id == joiner.node_id) {
        return Err(Status::failed_precondition(
            "a group of two has no quorum without this node's old raft data; run `swarmctl \
             cluster recover` on the other manager",
        ));
    }
    Ok(())
}

/// Returns whether a follower may be a Docker Engine, which cannot process learner entries. If
/// Engines are `allowed`, a peer that was never reached counts as one.
fn may_have_engine(views: &[MemberView], allowed: bool) -> bool {
    views.iter().any(|view| {
        let is_unknown = !view.leader && !view.learner && view.capabilities.is_none();
        view.engine || (allowed && is_unknown)
    })
}

/// Fails if a member other than the node `joiner` is down. Adding a voter that has yet to catch up
/// could then cost the quorum.
fn check_all_reachable(views: &[MemberView], joiner: &str) -> Result<(), Status> {
    if views
        .iter()
        .any(|view| !view.reachable && view.node_id != joiner)
    {
        return Err(Status::failed_precondition(
            "cannot add a voter to a group with Docker Engines while a manager is unreachable; \
             start or remove that manager first",
        ));
    }
    Ok(())
}

/// The cluster's node objects, as far as admission needs them.
pub(crate) trait Nodes: Send + Sync {
    /// Returns whether the cluster has a node with this ID, or true if that cannot be read.
    fn exists(&self, node_id: &str) -> bool;

    /// Returns true while a migration from or to Docker Engine managers is under way.
    fn is_migrating(&self) -> bool;

    /// Returns the harm that a Docker Engine would do now as the leader, with its remedy.
    fn obstacle_to_engine(&self) -> Option<String>;

    /// Removes a node if it has only just joined with a token. Logs a failure.
    fn remove_newcomer<'a>(&'a self, node_id: &'a str) -> BoxFuture<'a, ()>;
}

/// The `RaftMembership` service of one member.
pub(crate) struct MembershipService {
    pub(super) member: Handle,
    pub(super) epoch: u64,
    pub(super) dial_back: Arc<dyn DialBack>,
    pub(super) nodes: Arc<dyn Nodes>,
    pub(super) allow_engine_managers: bool,
    /// Serializes joins and leaves, which may take several configuration changes.
    pub(super) change_lock: tokio::sync::Mutex<()>,
}

impl MembershipService {
    /// Rejects a request that is meant for another epoch, that is, another side of a forced
    /// recovery.
    fn check_epoch<T>(&self, request: &Request<T>) -> Result<(), Status> {
        match Hello::from_request(request)? {
            Some(hello) if hello.epoch != self.epoch => Err(Rejection::OtherEpoch.into()),
            _ => Ok(()),
        }
    }

    /// Fails unless this member is leader.
    fn check_leader(&self) -> Result<(), RaftError> {
        if !self.member.is_running() {
            return Err(RaftError::NoRaftMember);
        }
        match self.member.leadership().borrow().term() {
            Some(_) => Ok(()),
            None => Err(RaftError::LostLeadership),
        }
    }

    /// Returns true if a Docker Engine may become a new member.
    fn admits_engines(&self) -> bool {
        self.allow_engine_managers && self.nodes.is_migrating()
    }

    /// Returns the members with this node ID; normally at most one.
    fn members_of(&self, node_id: &str) -> Vec<RaftMember> {
        let members = self.member.configuration();
        let existing = members.members().filter(|member| member.node_id == node_id);
        existing.cloned().collect()
    }

    /// Dials a joiner back, validates it and returns its capabilities; `None` for an Engine.
    async fn probe_joiner(
        &self,
        node_id: &str,
        addr: &str,
    ) -> Result<Option<Capabilities>, Status> {
        let result = match self.dial_back.probe(addr.to_owned()).await {
            Ok(Some(other)) if other.node_id != node_id => Err(Status::unavailable(format!(
                "node {} answers there",
                other.node_id
            ))),
            result => result,
        };
        let capabilities = result.map_err(|status| {
            tracing::warn!(
                node_id,
                addr,
                error = status.message(),
                "cannot reach joining manager"
            );
            let text = format!("{UNREACHABLE}: {}", status.message());
            Status::new(status.code(), text)
        })?;

        let existing = self.members_of(node_id);
        // Any member may become leader. An Engine that is not allowed gets another error later.
        if capabilities.is_none()
            && self.admits_engines()
            && existing.is_empty()
            && let Some(obstacle) = self.nodes.obstacle_to_engine()
        {
            return Err(permanent_rejection(format!(
                "cannot add a Docker Engine as a manager: {obstacle}"
            )));
        }

        let Some(capabilities) = capabilities else {
            return Ok(None);
        };
        let tick_ms = self.member.tick().as_millis();
        // A leader sends at most one heartbeat per poll, which is too few for a shorter tick.
        let is_too_short =
            u128::from(capabilities.raft_tick_ms) < self.member.shared.poll_interval.as_millis();
        if existing.is_empty() && is_too_short {
            return Err(permanent_rejection(format!(
                "the managers of this cluster have raft ticks of {tick_ms} ms, this node of {} ms: \
                 start it with --raft-tick {tick_ms}ms",
                capabilities.raft_tick_ms
            )));
        }

        // A member that joins from a new address may be a copy, whose original still runs.
        for old in existing.iter().filter(|old| old.addr != addr) {
            self.check_not_duplicate(old, &capabilities).await?;
        }
        Ok(Some(capabilities))
    }

    /// Adds a Docker Engine as a voter, or updates its address. Returns its raft ID.
    async fn admit_engine(&self, node_id: &str, addr: String) -> Result<u64, Status> {
        if let Some(existing) = self.members_of(node_id).pop() {
            let raft_id = existing.raft_id;
            if existing.addr != addr {
                self.member
                    .update_member(RaftMember { addr, ..existing })
                    .await
                    .map_err(rejection)?;
            }
            return Ok(raft_id);
        }

        if !self.admits_engines() {
            // The Engine discards its identity after this error, without telling the cluster.
            self.nodes.remove_newcomer(node_id).await;
            let remedy = if self.nodes.is_migrating() {
                "start every swarmd manager with --allow-engine-managers"
            } else {
                "run `swarmd-pair enable` on this host first"
            };
            return Err(permanent_rejection(format!(
                "a Docker Engine cannot be a manager of this cluster; join with a worker token, or \
                 {remedy}"
            )));
        }

        // Docker Engines do not support learners, so the two must never be in the group together.
        if self.member.configuration().learners().next().is_some() {
            return Err(Status::unavailable(
                "cannot add a Docker Engine while another manager is catching up; try again",
            ));
        }

        // Several Engines may be promoted at once. Wait for the one added last, which counts as
        // down until it responds.
        let deadline = tokio::time::Instant::now() + DIAL_BACK_TIMEOUT;
        let check = || check_all_reachable(&self.member.status().members, node_id);
        while check().is_err() && tokio::time::Instant::now() < deadline {
            tokio::time::sleep(self.member.shared.poll_interval).await;
        }
        check()?;

        let raft_id = new_raft_id();
        let joiner = RaftMember {
            raft_id,
            node_id: node_id.to_owned(),
            addr,
            status: None,
        };
        self.member
            .change(ChangeKind::Add, joiner)
            .await
            .map_err(rejection)?;

        tracing::info!(
            node_id,
            raft_id = format!("{raft_id:x}"),
            "admitted Docker Engine manager"
        );
        Ok(raft_id)
    }

    /// Handles `Join` while there is no leader. Rejects every caller except a Docker Engine that
    /// became the second voter but missed the response: no leader can be elected without it.
    ///
    /// Repeating the response is safe even if the Engine has lost its log, because this member is
    /// part of every quorum.
    fn join_without_leader(
        &self,
        request: &Request<JoinRequest>,
    ) -> Result<Response<JoinResponse>, Status> {
        let is_engine = self.allow_engine_managers && Hello::from_request(request)?.is_none();
        let caller = Caller::of(request)?;
        let addr = joiner_address(&request.get_ref().addr, caller.remote_addr)?;
        let may_repeat = is_engine
            && self.member.configuration().len() == 2
            && self.nodes.exists(&caller.node_id);
        match self.members_of(&caller.node_id).pop() {
            // Only a leader could record another address.
            Some(engine) if may_repeat && engine.addr == addr => {
                Ok(self.join_response(engine.raft_id))
            }
            _ => Err(rejection(RaftError::LostLeadership)),
        }
    }

    fn join_response(&self, raft_id: u64) -> Response<JoinResponse> {
        Response::new(JoinResponse {
            raft_id,
            members: self.member.configuration().members().cloned().collect(),
            ..Default::default()
        })
    }

    /// Fails if another process still runs as this member at its previous address.
    async fn check_not_duplicate(
        &self,
        old: &RaftMember,
        joiner: &Capabilities,
    ) -> Result<(), Status> {
        let probe = self.dial_back.probe(old.addr.clone());
        match tokio::time::timeout(DUPLICATE_PROBE_TIMEOUT, probe).await {
            Ok(Ok(Some(other)))
                if other.node_id == old.node_id && other.instance != joiner.instance =>
            {
                tracing::error!(
                    node_id = old.node_id,
                    addr = old.addr,
                    "rejected duplicate of a running manager"
                );
                Err(permanent_rejection(format!(
                    "node {} runs at {}: a copy of its state directory cannot take its place while \
                     it is alive. Start with an empty state directory and a join token",
                    old.node_id, old.addr
                )))
            }
            // The process is unhealthy but alive.
            Ok(Err(status)) if status.message() == handshake::NOT_SERVING => {
                Err(Status::unavailable(format!(
                    "node {} runs at {}, where {}: stop that process first",
                    old.node_id,
                    old.addr,
                    handshake::NOT_SERVING
                )))
            }
            _ => Ok(()),
        }
    }
}

#[tonic::async_trait]
impl RaftMembership for MembershipService {
    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<JoinResponse>, Status> {
        if self.member.is_running() && self.member.status().leader.is_none() {
            return self.join_without_leader(&request);
        }

        self.check_leader().map_err(rejection)?;
        let caller = Caller::of(&request)?;
        self.check_epoch(&request)?;
        if !self.nodes.exists(&caller.node_id) {
            return Err(permanent_rejection(format!(
                "the cluster has no node {}: it was removed, or a recovery went back to before it \
                 joined; run `swarmd leave --force` and join with a token",
                caller.node_id
            )));
        }
        let addr = joiner_address(&request.get_ref().addr, caller.remote_addr)?;

        // Leadership may have ended during the wait for the lock.
        let _guard = self.change_lock.lock().await;
        self.check_leader().map_err(rejection)?;
        // Read before the probe: a later acknowledgement could exceed the probed last index, as if
        // the joiner had lost entries.
        let views = self.member.status().members;

        // An Engine reports no capabilities, and is admitted by separate rules.
        let Some(capabilities) = self.probe_joiner(&caller.node_id, &addr).await? else {
            let raft_id = self.admit_engine(&caller.node_id, addr).await?;
            fail::fail_point!("join::engine_admitted");
            return Ok(self.join_response(raft_id));
        };

        let joiner = RaftMember {
            raft_id: capabilities.raft_id,
            node_id: caller.node_id.clone(),
            addr: addr.clone(),
            status: None,
        };
        let JoinPlan { raft_id, changes } = plan_join(
            &self.member.configuration(),
            &views,
            joiner,
            capabilities.last_index,
            new_raft_id(),
        );

        // Check that a new member is safe to add. With Engines in the group it votes at once, which
        // may enlarge the quorum before it has caught up.
        let has_engine = may_have_engine(&views, self.allow_engine_managers);
        if changes
            .iter()
            .any(|(kind, _)| *kind == ChangeKind::AddLearner)
        {
            let runs_raft = Hello::from_request(&request)?.is_some_and(|hello| hello.raft_id != 0);
            check_replacement(&views, &capabilities, runs_raft)?;
            if has_engine {
                check_all_reachable(&views, &caller.node_id)?;
            }
        }

        // Raft allows only one configuration change at a time, so wait for each.
        for (mut kind, member) in changes {
            if kind == ChangeKind::AddLearner && has_engine {
                tracing::info!("group has Docker Engine managers; adding a voter directly");
                kind = ChangeKind::Add;
            }
            self.member.change(kind, member).await.map_err(rejection)?;
        }

        tracing::info!(
            node_id = caller.node_id,
            addr,
            raft_id = format!("{raft_id:x}"),
            "admitted manager"
        );
        Ok(self.join_response(raft_id))
    }

    async fn leave(
        &self,
        request: Request<LeaveRequest>,
    ) -> Result<Response<LeaveResponse>, Status> {
        self.check_epoch(&request)?;
        let caller_id = Caller::of(&request).map(|caller| caller.node_id);
        let Some(node) = request.into_inner().node else {
            return Err(Status::invalid_argument("no node information provided"));
        };

        self.check_leader().map_err(unknown_status)?;
        let _guard = self.change_lock.lock().await;
        tracing::info!(
            by = caller_id.unwrap_or_default(),
            raft_id = format!("{:x}", node.raft_id),
            "removing manager on request"
        );
        self.member
            .remove_member(node.raft_id)
            .await
            .map_err(unknown_status)?;
        Ok(Response::new(LeaveResponse {}))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(raft_id: u64, node_id: &str, addr: &str) -> RaftMember {
        RaftMember {
            raft_id,
            node_id: node_id.into(),
            addr: addr.into(),
            status: None,
        }
    }

    #[test]
    fn voter_is_not_added_while_another_member_is_down() {
        let views = [("a", true), ("b", false)].map(|(node_id, reachable)| MemberView {
            node_id: node_id.into(),
            reachable,
            ..Default::default()
        });
        assert!(check_all_reachable(&views, "b").is_ok());
        assert!(check_all_reachable(&views, "c").is_err());
    }

    #[test]
    fn raft_id_is_not_replaced_at_an_unsafe_time() {
        let view = |raft_id, match_index| MemberView {
            raft_id,
            node_id: format!("n{raft_id}"),
            match_index,
            ..Default::default()
        };
        let joiner = Capabilities {
            raft_id: 2,
            node_id: "n2".into(),
            ..Default::default()
        };
        let is_allowed =
            |views: &[MemberView], runs_raft| check_replacement(views, &joiner, runs_raft).is_ok();

        // A running member must have responded to this leader.
        assert!(is_allowed(&[view(1, 9), view(2, 9)], true));
        assert!(!is_allowed(&[view(1, 9), view(2, 0)], true));

        // The removal of a stopped member needs a quorum of the others.
        assert!(is_allowed(&[view(1, 9), view(2, 0), view(3, 9)], false));
        assert!(is_allowed(&[view(1, 9), view(3, 9)], false));
        assert!(!is_allowed(&[view(1, 9), view(2, 9)], false));
    }

    #[test]
    fn joiner_keeps_its_raft_id_only_if_that_is_safe() {
        use ChangeKind::{AddLearner, Remove, Update};
        let members = Members::new(vec![member(1, "a", "a:1"), member(2, "b", "b:1")], vec![3]);
        let views = [MemberView {
            raft_id: 2,
            max_acked_index: 10,
            ..Default::default()
        }];
        // The last column lists the planned changes with their raft IDs; 99 is the fresh ID.
        for (case, joiner, last_index, expected) in [
            ("new", member(4, "c", "c:1"), 0, vec![(AddLearner, 4)]),
            ("repeated", member(2, "b", "b:1"), 10, vec![]),
            ("moved", member(2, "b", "b:2"), 10, vec![(Update, 2)]),
            (
                "wiped",
                member(4, "b", "b:1"),
                0,
                vec![(Remove, 2), (AddLearner, 4)],
            ),
            (
                "rolled back",
                member(2, "b", "b:1"),
                9,
                vec![(Remove, 2), (AddLearner, 99)],
            ),
            (
                "removed ID",
                member(3, "c", "c:1"),
                0,
                vec![(AddLearner, 99)],
            ),
            ("no ID", member(0, "c", "c:1"), 0, vec![(AddLearner, 99)]),
            ("taken ID", member(1, "c", "c:1"), 0, vec![(AddLearner, 99)]),
            (
                "foreign log",
                member(4, "c", "c:1"),
                5,
                vec![(AddLearner, 99)],
            ),
        ] {
            let plan = plan_join(&members, &views, joiner, last_index, 99);
            let changes = plan
                .changes
                .iter()
                .map(|(kind, member)| (*kind, member.raft_id));
            assert_eq!(Vec::from_iter(changes), expected, "{case}");
        }
    }

    #[test]
    fn peer_without_capabilities_may_be_an_engine() {
        // An Engine reports no capabilities.
        let peer = |reachable, capabilities: Option<Capabilities>| {
            let capabilities = capabilities.map(Arc::new);
            [MemberView {
                node_id: "peer".into(),
                engine: reachable && capabilities.is_none(),
                reachable,
                capabilities,
                ..Default::default()
            }]
        };
        // The last argument is whether Engine managers are allowed.
        assert!(may_have_engine(&peer(true, None), false));
        assert!(may_have_engine(&peer(false, None), true));
        assert!(!may_have_engine(&peer(false, None), false));
        assert!(!may_have_engine(
            &peer(true, Some(Capabilities::default())),
            true
        ));
    }

    #[test]
    fn joiner_addresses_are_validated() {
        let caller: Option<SocketAddr> = Some("192.0.2.7:4000".parse().unwrap());
        let ok = |requested: &str| joiner_address(requested, caller).unwrap();
        assert_eq!(ok("0.0.0.0:4242"), "192.0.2.7:4242");
        assert_eq!(ok("[::]:4242"), "192.0.2.7:4242");
        assert_eq!(ok("10.0.0.1:2377"), "10.0.0.1:2377");
        assert_eq!(ok("[fd00::1]:2377"), "[fd00::1]:2377");
        assert_eq!(ok("manager.example:1"), "manager.example:1");
        for bad in ["bad", "", ":2377", "host:", "host:0", "host:99999"] {
            let rejected = joiner_address(bad, caller).unwrap_err();
            assert_eq!(rejected.code(), tonic::Code::InvalidArgument, "{bad}");
        }
        assert!(joiner_address("0.0.0.0:1", None).is_err());
    }
}
