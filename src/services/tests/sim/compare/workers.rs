//! The hosts of a story, and the observer that writes down what they do.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use strum_macros::EnumString;
use tokio::time::Instant;

use super::super::SharedSite;
use super::super::host::{Phase, needed_service, service_name};
use super::timeline::{Event, Kind, Timeline};
use crate::api::network::is_ingress_port;
use crate::api::task::{is_global, replicas};
use crate::api::types::{PortConfig, Service, ServiceSpec, Task, TaskSpec, TaskState};

/// A container that has a process.
#[derive(Clone)]
pub(super) struct Sighting {
    pub host: String,
    pub task: Arc<Task>,
    pub phase: Phase,
}

/// A change of a host's link or power.
#[derive(Clone, Copy, EnumString)]
#[strum(serialize_all = "kebab-case")]
pub(super) enum Switch {
    Unplug,
    PlugIn,
    PowerOff,
    ShutDown,
    Boot,
}

/// Something that happens to a host without a request to the manager.
#[derive(Clone, Copy)]
pub(super) enum Change<'a> {
    Switch(Switch),
    /// The host builds this image.
    Build(&'a str),
    /// The registry gets this image.
    Push(&'a str),
    /// The processes of this service fail.
    Crash(&'a str),
    /// From now on, this image crashes soon after each start in this service.
    Break {
        service: &'a str,
        image: &'a str,
    },
    ManagerOff,
    ManagerOn,
}

/// Model hosts or real Engines.
pub(super) trait Workers {
    fn containers(&self) -> Vec<Sighting>;

    fn change(&self, host: &str, change: Change<'_>);

    /// Adds the settings with which a container behaves as its image's name says.
    fn complete_spec(&self, _spec: &mut ServiceSpec) {}

    /// Tells the health checks on each host which services they can reach now.
    fn update_reachable_services(&self) {}
}

impl Workers for SharedSite {
    fn update_reachable_services(&self) {
        let mut site = self.lock();
        let mut services = BTreeSet::new();
        for host in site.hosts().values().filter(|host| host.is_online()) {
            let healthy = host
                .live_containers()
                .filter(|it| it.phase == Phase::Running);
            services.extend(healthy.map(|it| service_name(&it.task).to_owned()));
        }
        for host in site.hosts().values_mut() {
            if host.reachable_services != services {
                host.reachable_services.clone_from(&services);
            }
        }
    }

    fn containers(&self) -> Vec<Sighting> {
        let mut sightings = Vec::new();
        for (name, host) in self.lock().hosts().iter() {
            sightings.extend(host.live_containers().map(|it| Sighting {
                host: name.clone(),
                task: it.task.clone(),
                phase: it.phase,
            }));
        }
        sightings
    }

    fn change(&self, host: &str, change: Change<'_>) {
        let mut site = self.lock();
        let host = site.hosts().get_mut(host).expect("the host exists");
        match change {
            Change::Switch(Switch::Unplug) => host.unplug(),
            Change::Switch(Switch::PlugIn) => host.plug_in(),
            Change::Switch(Switch::PowerOff) => host.power_off(),
            Change::Switch(Switch::ShutDown) => host.shut_down(),
            Change::Switch(Switch::Boot) => host.boot(),
            Change::Build(image) => host.images.extend([image.to_owned()]),
            Change::Push(image) => host.pushed_images.extend([image.to_owned()]),
            Change::Crash(service) => {
                host.kill(TaskState::Failed, |it| service_name(it) == service)
            }
            Change::Break { service, image } => host
                .broken_revisions
                .extend([(service.to_owned(), image.to_owned())]),
            Change::ManagerOff => host.reaches_manager = false,
            Change::ManagerOn => host.reaches_manager = true,
        }
    }
}

/// The writer of a timeline.
pub(super) struct Observer {
    /// The name of a task that was listed as running and wanted while its node was down.
    pub dead_backend: Option<String>,
    pub timeline: Timeline,
    /// By network ID.
    pub network_names: BTreeMap<String, String>,
    /// The longest time by which a look at the hosts or the manager has been late.
    pub lag: Duration,
    started: Instant,
    /// The name and the phase of each container that has a process, by task ID.
    containers: BTreeMap<String, (String, Phase)>,
    /// The details of each service's last [`Kind::Service`] event, by service ID.
    services: BTreeMap<String, String>,
}

impl Observer {
    pub(super) fn new() -> Observer {
        Observer {
            dead_backend: None,
            timeline: Timeline::default(),
            network_names: BTreeMap::new(),
            lag: Duration::ZERO,
            started: Instant::now(),
            containers: BTreeMap::new(),
            services: BTreeMap::new(),
        }
    }

    pub(super) fn log(&mut self, kind: Kind, text: impl Display) {
        let line = format!("{:.1} {kind} {text}", self.started.elapsed().as_secs_f64());
        self.timeline
            .0
            .push(Event::parse(&line).expect("an event with a subject"));
    }

    pub(super) fn note_lag(&mut self, due: Instant) {
        self.lag = self.lag.max(due.elapsed());
    }

    /// Logs a service as the manager has returned it after a request.
    pub(super) fn see_request(&mut self, service: &Service) {
        let spec = service.spec();
        let revision = self.revision(spec.task(), &spec.endpoint().ports);
        self.log(
            Kind::Asked,
            format!("{} {revision}", spec.annotations().name),
        );
        self.see_service(service);
    }

    pub(super) fn see_service(&mut self, service: &Service) {
        let scale = if is_global(service) {
            "global".to_owned()
        } else {
            replicas(service).to_string()
        };
        let state = service
            .update_status
            .as_ref()
            .map_or("-", |it| it.state().as_str_name());
        let text = format!(
            "{} {scale} {}",
            service.spec().annotations().name,
            state.to_lowercase()
        );
        if self.services.get(&service.id) != Some(&text) {
            self.log(Kind::Service, &text);
            self.services.insert(service.id.clone(), text);
        }
    }

    pub(super) fn see_containers(&mut self, sightings: Vec<Sighting>) {
        let mut earlier = std::mem::take(&mut self.containers);
        for (id, (name, _)) in &earlier {
            if sightings.iter().all(|it| it.task.id != *id) {
                self.log(Kind::Exit, name);
            }
        }
        for sighting in sightings {
            let known = earlier.remove(&sighting.task.id);
            let (name, phase) =
                known.unwrap_or_else(|| (self.log_start(&sighting), Phase::Starting));
            match sighting.phase {
                Phase::Running if phase != Phase::Running => self.log(Kind::Up, &name),
                Phase::Stopping if phase != Phase::Stopping => self.log(Kind::Stop, &name),
                _ => {}
            }
            self.containers
                .insert(sighting.task.id.clone(), (name, sighting.phase));
        }
    }

    /// Logs a new container, and returns its name.
    fn log_start(&mut self, Sighting { host, task, .. }: &Sighting) -> String {
        let serial = self.timeline.events(Kind::Start).count() + 1;
        let name = format!("{}.{}#{serial}", service_name(task), task.slot);
        let endpoint = task.endpoint();
        let mut words = vec![
            name.clone(),
            host.clone(),
            self.revision(task.spec(), &endpoint.ports),
        ];
        for attachment in &task.networks {
            let vips = endpoint
                .virtual_ips
                .iter()
                .filter(|it| it.network_id == attachment.network().id);
            let addresses = vips.map(|it| &it.addr).chain(&attachment.addresses);
            words.extend(addresses.filter_map(|it| Some(it.split_once('/')?.0.to_owned())));
        }
        let ports = endpoint.ports.iter().filter(|it| is_ingress_port(it));
        words.extend(ports.map(|it| format!(":{}", it.published_port)));
        self.log(Kind::Start, words.join(" "));
        name
    }

    fn revision(&self, spec: &TaskSpec, ports: &[PortConfig]) -> String {
        let container = spec.container();
        let mut parts =
            Vec::from_iter((spec.force_update > 0).then(|| format!("force:{}", spec.force_update)));
        parts.extend(
            container
                .secrets
                .iter()
                .map(|it| format!("secret:{}", it.secret_name)),
        );
        parts.extend(
            container
                .mounts
                .iter()
                .map(|it| format!("mount:{}", it.source)),
        );
        parts.extend(
            spec.networks
                .iter()
                .map(|it| format!("net:{}", self.network_names[&it.target])),
        );
        parts.extend(ports.iter().map(|it| format!("port:{}", it.target_port)));
        parts.extend(needed_service(spec).map(|name| format!("needs:{name}")));
        parts.sort();
        parts.insert(0, container.image.clone());
        parts.join("+")
    }
}
