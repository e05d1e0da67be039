//! The lookup of Docker plugins on this host.
//!
//! A *managed* plugin is one that the paired Engine runs. Its socket is in a directory that is
//! named after its ID, which differs on each host. Any other plugin listens on `NAME.sock` or
//! `NAME/NAME.sock`. Any manager can become leader, so a plugin must run on all of them.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::net::UnixStream;

use super::model::csi::{DEFAULT_TAG, full_name};
use crate::runtime::STALL_TIMEOUT;

/// An interface of a plugin that managers call.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum PluginType {
    CsiController,
    SecretProvider,
}

impl PluginType {
    /// Returns the type's name in a plugin's `Config.Interface.Types`.
    fn interface(self) -> &'static str {
        match self {
            PluginType::CsiController => "docker.csicontroller/1.0",
            PluginType::SecretProvider => "docker.secretprovider/1.0",
        }
    }
}

/// A failure to find a plugin or to connect to it.
#[derive(Debug, thiserror::Error)]
pub enum ResolveError {
    #[error("plugin {name:?} not found: it has no socket in {}", dir.display())]
    NoSocket { name: String, dir: PathBuf },
    #[error("plugin {0:?} not found; install it on every manager")]
    NotInstalled(String),
    #[error("plugin {0:?} is disabled; run `docker plugin enable {0}` on every manager")]
    Disabled(String),
    #[error("plugin {name:?} does not implement {}", kind.interface())]
    WrongType { name: String, kind: PluginType },
    #[error("cannot look up plugin {name:?}: {cause}")]
    Engine { name: String, cause: String },
    #[error("cannot connect to plugin {name:?}: {cause}")]
    Connect { name: String, cause: std::io::Error },
}

/// The Docker Engine of this host.
pub(crate) trait Engine: Debug + Send + Sync {
    /// Returns the response to `GET /plugins`. It must have no `capability` filter, which misses a
    /// plugin with two types.
    fn list_plugins(&self) -> BoxFuture<'_, Result<Value, String>>;
}

/// The plugins of this host. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Plugins {
    dir: PathBuf,
    engine: Option<Arc<dyn Engine>>,
    /// The sockets that accepted the last connection.
    sockets: Arc<Mutex<BTreeMap<(String, PluginType), PathBuf>>>,
}

impl Default for Plugins {
    /// Looks in Docker's directory, which does not depend on the Engine's `--exec-root`.
    fn default() -> Plugins {
        Plugins::in_dir(PathBuf::from("/run/docker/plugins"))
    }
}

impl Plugins {
    pub(crate) fn in_dir(dir: PathBuf) -> Plugins {
        Plugins {
            dir,
            engine: None,
            sockets: Arc::default(),
        }
    }

    /// Adds the managed plugins of an Engine.
    pub(crate) fn with_engine(self, engine: Arc<dyn Engine>) -> Plugins {
        let engine = Some(engine);
        Plugins { engine, ..self }
    }

    /// Returns the socket of a plugin. A managed plugin takes precedence.
    pub async fn resolve(&self, name: &str, kind: PluginType) -> Result<PathBuf, ResolveError> {
        let managed = self.managed_socket(name, kind).await;
        managed.or_else(|error| self.unmanaged_socket(name).ok_or(error))
    }

    /// Connects to a plugin. It is looked up again if its last socket refuses the connection.
    pub(crate) async fn connect(
        &self,
        name: &str,
        kind: PluginType,
    ) -> Result<UnixStream, ResolveError> {
        let key = (name.to_owned(), kind);
        let last_socket = self.sockets.lock().get(&key).cloned();
        if let Some(socket) = last_socket
            && let Ok(stream) = UnixStream::connect(socket).await
        {
            return Ok(stream);
        }

        self.sockets.lock().remove(&key);
        let socket = self.resolve(name, kind).await?;
        let stream = UnixStream::connect(&socket)
            .await
            .map_err(|cause| ResolveError::Connect {
                name: name.to_owned(),
                cause,
            })?;
        self.sockets.lock().insert(key, socket);
        Ok(stream)
    }

    /// Asks the Engine for the socket of a plugin that it manages.
    async fn managed_socket(&self, name: &str, kind: PluginType) -> Result<PathBuf, ResolveError> {
        let name = name.to_owned();
        let Some(engine) = &self.engine else {
            let dir = self.dir.clone();
            return Err(ResolveError::NoSocket { name, dir });
        };

        let listed = match tokio::time::timeout(STALL_TIMEOUT, engine.list_plugins()).await {
            Ok(Ok(listed)) => listed,
            Ok(Err(cause)) => return Err(ResolveError::Engine { name, cause }),
            Err(_) => {
                let cause = format!("the Docker Engine did not respond within {STALL_TIMEOUT:?}");
                return Err(ResolveError::Engine { name, cause });
            }
        };

        let wanted = full_name(&name).into_owned();
        let Some(plugin) = items(&listed).find(|plugin| plugin["Name"] == wanted) else {
            return Err(ResolveError::NotInstalled(name));
        };
        let interface = &plugin["Config"]["Interface"];
        if !items(&interface["Types"]).any(|listed| listed == kind.interface()) {
            return Err(ResolveError::WrongType { name, kind });
        }
        if plugin["Enabled"] != true {
            return Err(ResolveError::Disabled(name));
        }

        // The plugin chooses its socket's name, which therefore must be checked.
        let id = plugin["Id"].as_str().unwrap_or_default();
        let socket = interface["Socket"].as_str().unwrap_or_default();
        self.path(&format!("{id}/{socket}")).ok_or_else(|| {
            let cause = format!("its socket {socket:?} is outside of its directory");
            ResolveError::Engine { name, cause }
        })
    }

    /// Returns the socket of a plugin that no Engine manages, if it exists.
    pub fn unmanaged_socket(&self, name: &str) -> Option<PathBuf> {
        let names = std::iter::once(name).chain(name.strip_suffix(DEFAULT_TAG));
        let files = names.flat_map(|name| [format!("{name}.sock"), format!("{name}/{name}.sock")]);
        let mut paths = files.filter_map(|file| self.path(&file));
        paths.find(|path| path.exists())
    }

    /// Returns a path in the plugin directory, or `None` if `file` would leave it.
    fn path(&self, file: &str) -> Option<PathBuf> {
        let mut parts = Path::new(file).components();
        let stays_inside = parts.all(|part| matches!(part, Component::Normal(_)));
        stays_inside.then(|| self.dir.join(file))
    }
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use serde_json::json;
    use tokio::net::UnixListener;

    use super::PluginType::{CsiController, SecretProvider};
    use super::*;

    /// An Engine that lists these plugins, or hangs if it has no list.
    #[derive(Debug)]
    struct FakeEngine(Mutex<Option<Value>>);

    impl Engine for FakeEngine {
        fn list_plugins(&self) -> BoxFuture<'_, Result<Value, String>> {
            match self.0.lock().clone() {
                Some(listed) => std::future::ready(Ok(listed)).boxed(),
                None => std::future::pending().boxed(),
            }
        }
    }

    fn plugin(id: &str, name: &str, is_enabled: bool) -> Value {
        let types = ["docker.csinode/1.0", "docker.csicontroller/1.0"];
        json!({
            "Id": id,
            "Name": name,
            "Enabled": is_enabled,
            "Config": { "Interface": { "Socket": "csi.sock", "Types": types } },
        })
    }

    fn paired(dir: &Path, listed: Option<Value>) -> (Plugins, Arc<FakeEngine>) {
        let engine = Arc::new(FakeEngine(Mutex::new(listed)));
        let plugins = Plugins::in_dir(dir.to_owned()).with_engine(engine.clone());
        (plugins, engine)
    }

    #[test]
    fn name_without_a_tag_means_latest() {
        for (name, full) in [
            ("disk", "disk:latest"),
            ("disk:2", "disk:2"),
            ("example.com:5000/disk", "example.com:5000/disk:latest"),
            ("example.com:5000/disk:2", "example.com:5000/disk:2"),
        ] {
            assert_eq!(full_name(name), full);
        }
    }

    #[tokio::test]
    async fn managed_plugin_needs_its_exact_name_and_type_and_must_be_enabled() {
        let listed = json!([
            plugin("a1", "disk:2", true),
            plugin("b2", "disk:latest", true),
            plugin("c3", "off:latest", false),
            plugin("..", "outside:latest", true),
            "nonsense",
        ]);
        let (plugins, _) = paired(Path::new("/plugins"), Some(listed));
        for (name, kind, expected) in [
            ("disk", CsiController, "/plugins/b2/csi.sock"),
            ("disk:2", CsiController, "/plugins/a1/csi.sock"),
            ("disk", SecretProvider, "does not implement docker.secret"),
            ("a", CsiController, "not found"),
            ("off", CsiController, "`docker plugin enable off`"),
            ("outside", CsiController, "outside of its directory"),
        ] {
            let found = match plugins.resolve(name, kind).await {
                Ok(socket) => socket.display().to_string(),
                Err(error) => error.to_string(),
            };
            assert!(found.contains(expected), "{name}: {found}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn unmanaged_plugin_is_found_even_if_the_engine_hangs() {
        let dir = tempfile::tempdir().unwrap();
        let inner = dir.path().join("plugins");
        std::fs::create_dir_all(inner.join("vault")).unwrap();
        std::fs::write(inner.join("vault/vault.sock"), "").unwrap();
        std::fs::write(dir.path().join("outside.sock"), "").unwrap();
        let (plugins, _) = paired(&inner, None);
        for name in ["vault", "vault:latest"] {
            let socket = plugins.resolve(name, SecretProvider).await.unwrap();
            assert_eq!(socket, inner.join("vault/vault.sock"));
        }
        let outside = plugins.resolve("../outside", SecretProvider).await;
        assert!(matches!(outside, Err(ResolveError::Engine { .. })));
    }

    #[tokio::test]
    async fn plugin_is_looked_up_again_only_after_a_failure() {
        let dir = tempfile::tempdir().unwrap();
        let (plugins, engine) = paired(dir.path(), Some(json!([])));
        for id in ["first", "reinstalled"] {
            plugins.connect("disk", CsiController).await.unwrap_err();
            std::fs::create_dir(dir.path().join(id)).unwrap();
            let _listener = UnixListener::bind(dir.path().join(id).join("csi.sock")).unwrap();
            *engine.0.lock() = Some(json!([plugin(id, "disk:latest", true)]));
            plugins.connect("disk", CsiController).await.unwrap();
            *engine.0.lock() = Some(json!([]));
            plugins.connect("disk", CsiController).await.unwrap();
            std::fs::remove_dir_all(dir.path().join(id)).unwrap();
        }
    }
}
