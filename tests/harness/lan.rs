//! Test hosts: network namespaces attached to a private bridge.
//!
//! The machine's own network is never changed. Each namespace is held by a process that exits when
//! its standard input closes, so a killed test leaves none behind. The hosts of a test share its
//! file system, so the test reaches them through Unix sockets.

use std::ffi::OsStr;
use std::io::Read as _;
use std::net::Ipv4Addr;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use rustix::process::{Signal, kill_process};

use super::isolation;

/// A network and UTS (hostname) namespace, represented by the process that keeps it alive.
struct Namespace(Child, &'static [&'static str]);

/// The options of `unshare` and `nsenter` for a host that shares the test's mounts, and for one with its own.
const SHARED_MOUNTS: &[&str] = &["--net", "--uts"];
const PRIVATE_MOUNTS: &[&str] = &["--net", "--uts", "--mount"];

impl Namespace {
    fn new(kinds: &'static [&'static str]) -> Arc<Namespace> {
        let mut holder = Command::new("unshare")
            .args(kinds)
            .args(["sh", "-c", "echo && exec cat"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("unshare starts");
        let stdout = holder.stdout.as_mut().expect("stdout is piped");
        // The output of `echo` signals that the namespace exists.
        stdout
            .read_exact(&mut [0])
            .expect("the namespace is created");
        Arc::new(Namespace(holder, kinds))
    }

    fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = isolation::command("nsenter");
        command
            .args(self.1)
            .args(["--target", &self.0.id().to_string()]);
        command.arg(program);
        command
    }

    fn run(&self, script: &str) {
        let status = self.command("sh").args(["-ec", script]).status();
        assert!(status.expect("nsenter starts").success(), "{script}");
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A bridge with the subnet 192.0.2.0/24.
pub struct Lan {
    /// The namespace that contains the bridge.
    switch: Arc<Namespace>,
    next_host_number: AtomicU8,
}

impl Lan {
    pub fn new() -> Lan {
        Lan::with_namespaces(SHARED_MOUNTS)
    }

    /// Returns a network on whose hosts the same path can be different directories, once they have mounted
    /// something there. Commands on them start in `/`.
    pub fn with_private_mounts() -> Lan {
        Lan::with_namespaces(PRIVATE_MOUNTS)
    }

    fn with_namespaces(kinds: &'static [&'static str]) -> Lan {
        let switch = Namespace::new(kinds);
        switch.run("ip link add lan type bridge; ip link set lan up");
        Lan {
            switch,
            next_host_number: AtomicU8::new(1),
        }
    }

    /// Attaches a new host. The Nth is named `hostN` and has the address 192.0.2.N.
    pub fn add_host(&self) -> Host {
        let number = self.next_host_number.fetch_add(1, Ordering::Relaxed);
        let (name, ip) = (format!("host{number}"), Ipv4Addr::new(192, 0, 2, number));
        Host::attach(&self.switch, name, ip)
    }
}

/// A host on a [`Lan`]. It exists until its last clone is dropped.
#[derive(Clone)]
pub struct Host {
    pub name: String,
    pub ip: Ipv4Addr,
    namespace: Arc<Namespace>,
    /// Keeps the bridge alive after the `Lan` is dropped.
    switch: Arc<Namespace>,
}

impl Host {
    fn attach(switch: &Arc<Namespace>, name: String, ip: Ipv4Addr) -> Host {
        let namespace = Namespace::new(switch.1);
        switch.run(&format!(
            "ip link add {name} type veth peer name eth0 netns {}
             ip link set {name} master lan up",
            namespace.0.id()
        ));
        namespace.run(&format!(
            "busybox hostname {name}
             ip addr add {ip}/24 dev eth0
             ip link set eth0 up
             ip link set lo up"
        ));
        Host {
            name,
            ip,
            namespace,
            switch: switch.clone(),
        }
    }

    /// Takes the host off the network. Its processes run on.
    pub fn unplug(&self) {
        self.switch
            .run(&format!("ip link set {} nomaster", self.name));
    }

    pub fn plug_in(&self) {
        self.switch
            .run(&format!("ip link set {} master lan", self.name));
    }

    /// Unplugs the host for `time`.
    pub fn drop_link(&self, time: Duration) {
        self.unplug();
        std::thread::sleep(time);
        self.plug_in();
    }

    /// Limits the traffic to this host to `rate`, such as `1mbit`.
    pub fn limit_link(&self, rate: &str) {
        let queue = format!("tbf rate {rate} burst 16kb latency 200ms");
        self.switch
            .run(&format!("tc qdisc replace dev {} root {queue}", self.name));
    }

    /// Limits the traffic from this host, to all others together, to `rate`.
    pub fn limit_uplink(&self, rate: &str) {
        let queue = format!("tbf rate {rate} burst 16kb latency 200ms");
        self.namespace
            .run(&format!("tc qdisc replace dev eth0 root {queue}"));
    }

    /// Gives the host an MTU of `host_mtu`, while its link silently drops the packets that exceed
    /// `link_mtu`.
    pub fn set_mtu(&self, host_mtu: u32, link_mtu: u32) {
        // A virtual link would pass a batch of segments without checking their size.
        self.namespace
            .run(&format!("ip link set eth0 mtu {host_mtu} gso_max_segs 1"));
        self.switch
            .run(&format!("ip link set {} mtu {link_mtu}", self.name));
    }

    /// Suspends the host for `time`, as a hypervisor would: not even its kernel answers.
    pub fn pause(&self, time: Duration) {
        let processes = super::cleanup::stop_network_namespace(self.namespace.0.id());
        self.drop_link(time);
        for process in processes {
            // An error means that the process had already exited.
            let _ = kill_process(process, Signal::CONT);
        }
    }

    /// Unplugs the host, so that its peers see no connection close, and then kills its processes
    /// and their containers.
    pub fn power_off(&self) {
        self.switch.run(&format!("ip link del {}", self.name));
        super::cleanup::kill_network_namespace(self.namespace.0.id());
    }

    /// Kills the processes of the host and their containers. Its kernel refuses connections until
    /// the returned handle of its network namespace is dropped.
    pub fn kill_processes(&self) -> std::fs::File {
        let holder = self.namespace.0.id();
        let kernel = std::fs::File::open(format!("/proc/{holder}/ns/net"));
        super::cleanup::kill_network_namespace(holder);
        kernel.expect("the namespace exists")
    }

    /// Returns the successor of a host that was powered off: the same name, and new namespaces.
    pub fn boot_at(&self, ip: Ipv4Addr) -> Host {
        Host::attach(&self.switch, self.name.clone(), ip)
    }

    /// Returns a command that runs `program` on this host.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        self.namespace.command(program)
    }

    /// Runs `wget` on this host. Returns the body or the client's error output.
    pub fn get(&self, url: &str) -> Result<String, String> {
        let mut wget = self.command("timeout");
        wget.args(["5", "busybox", "wget", "-qO-", url]);
        super::stdout(wget.output().expect("wget starts"))
    }
}

/// Returns a command that runs `program` on `host` or, without one, in the test's own namespace.
pub fn command_on(host: Option<&Host>, program: impl AsRef<OsStr>) -> Command {
    match host {
        Some(host) => host.command(program),
        None => isolation::command(program),
    }
}
