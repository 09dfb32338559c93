//! An in-memory fake Kubernetes API server for tests. It speaks plain HTTP, implements the
//! semantics that clients depend on, and supports fault injection.
//!
//! It stores objects of any resource in its [`Catalog`]. It supports resource versions, a
//! compactable history for watches, pagination, selectors, all four PATCH types, `/status`, and
//! errors as `Status` objects. It does not support admission, schemas, per-type defaulting, field
//! ownership, TLS or controllers (except that a deleted namespace is emptied immediately).
//!
//! The server runs on its own thread, so both sync and async tests can use it. It can listen on any
//! address, including in a network namespace:
//!
//! ```no_run
//! use weft_tests::apiserver::{ApiServer, Verb, objects};
//! # fn main() -> weft_tests::Result {
//! let server = ApiServer::start()?;
//! server.put(&objects::node("n1", "192.0.2.1".parse()?))?;
//! let before = server.counts();
//! // ... run a client against server.url() ...
//! let lists = server.counts().since(&before).of(Verb::List, "nodes").requests;
//! # let _ = lists; Ok(()) }
//! ```

pub mod catalog;
pub mod controls;
mod encode;
pub mod error;
mod list;
pub mod objects;
pub mod patch;
mod rbac;
pub mod request;
mod server;
pub mod store;
pub mod validate;
pub mod verbs;
mod watch;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, Mutex, mpsc};
use std::thread::JoinHandle;
use std::time::SystemTime;

use anyhow::{Context, Result, anyhow};
use serde_json::{Value, json};
use tokio::sync::mpsc as commands;
use weft_lab::netns::Netns;

use self::catalog::{Catalog, Resource};
use self::controls::Rules;
use self::rbac::Permissions;
use self::server::{Command, Shared, lock, timestamp};
use self::store::{Key, Store};
use crate::manifest;

pub use self::controls::{Count, Counts, Effect, LoggedRequest, RuleId};
pub use self::verbs::Verb;

/// A running fake API server. Stops on drop.
#[derive(Debug)]
pub struct ApiServer {
    shared: Arc<Shared>,
    address: SocketAddr,
    netns: Option<Netns>,
    command_tx: Option<commands::UnboundedSender<Command>>,
    thread: Option<JoinHandle<()>>,
    thread_id: nix::unistd::Pid,
}

/// Configures and starts an [`ApiServer`].
#[derive(Debug)]
pub struct Builder {
    address: SocketAddr,
    netns: Option<Netns>,
    token: Option<String>,
    catalog: Catalog,
    permissions: Option<Permissions>,
}

impl Builder {
    /// Sets the listen address, 127.0.0.1 by default. Port 0 picks a free port.
    pub fn address(mut self, address: SocketAddr) -> Self {
        self.address = address;
        self
    }

    /// Listens inside this namespace.
    pub fn netns(mut self, netns: &Netns) -> Self {
        self.netns = Some(netns.clone());
        self
    }

    /// Responds with 401 to requests without this bearer token.
    pub fn token(mut self, token: &str) -> Self {
        self.token = Some(token.to_owned());
        self
    }

    /// Disables an API group, a group version (`discovery.k8s.io/v1`) or a resource.
    pub fn without(mut self, what: &str) -> Self {
        self.catalog.serve(what, false);
        self
    }

    /// Allows only what the ClusterRoles and Roles in `objects` grant, regardless of the client's
    /// identity.
    pub fn rbac(mut self, objects: &[Value]) -> Result<Self> {
        self.permissions = Some(Permissions::from_roles(objects)?);
        Ok(self)
    }

    /// Starts a server on which weft is installed: it allows only what `deploy/daemonset.yaml` grants, and
    /// has that file's Role and the objects of `deploy/restrict.yaml`.
    pub fn start_for_weft(self) -> Result<ApiServer> {
        let installed = manifest::documents("deploy/daemonset.yaml")?;
        let server = self.rbac(&installed)?.start()?;
        let roles = installed.into_iter().filter(|object| object["kind"] == "Role");
        for object in roles.chain(manifest::documents("deploy/restrict.yaml")?) {
            server.put(&object)?;
        }
        Ok(server)
    }

    /// Starts the server with the standard Kubernetes namespaces.
    pub fn start(self) -> Result<ApiServer> {
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH)?;
        let seed = u64::try_from(now.as_nanos() & u128::from(u64::MAX))?;
        let store = Store::new(seed ^ u64::from(std::process::id()).rotate_left(40));
        let shared = Arc::new(Shared {
            changed: tokio::sync::watch::Sender::new(store.revision()),
            store: Mutex::new(store),
            catalog: Mutex::new(self.catalog),
            rules: Mutex::new(Rules::default()),
            stats: Mutex::default(),
            token: self.token,
            permissions: Mutex::new(self.permissions),
            bookmark_signal: tokio::sync::watch::Sender::new(0),
            close_signal: tokio::sync::watch::Sender::new(0),
        });
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let (command_tx, inbox) = commands::unbounded_channel();
        let (thread_id_tx, thread_id_rx) = mpsc::channel();
        let thread = std::thread::Builder::new().name("apiserver".to_owned()).spawn({
            let shared = Arc::clone(&shared);
            move || {
                let _ = thread_id_tx.send(nix::unistd::gettid());
                runtime.block_on(server::run(shared, inbox));
            }
        })?;
        let mut server = ApiServer {
            shared,
            address: self.address,
            netns: self.netns,
            command_tx: Some(command_tx),
            thread: Some(thread),
            thread_id: thread_id_rx.recv()?,
        };
        for namespace in ["default", "kube-system", "kube-public", "kube-node-lease"] {
            server.put(&objects::namespace(namespace, &[]))?;
        }
        server.resume()?;
        Ok(server)
    }
}

/// Server lifecycle.
impl ApiServer {
    /// Starts a server on 127.0.0.1 that serves all resources without authentication.
    pub fn start() -> Result<Self> {
        Self::builder().start()
    }

    /// Returns a builder with the same defaults as [`Self::start`].
    pub fn builder() -> Builder {
        Builder {
            address: SocketAddr::from(([127, 0, 0, 1], 0)),
            netns: None,
            token: None,
            catalog: Catalog::default(),
            permissions: None,
        }
    }

    /// Raises the CPU priority of the server's only thread. Beside the many threads of other tests, it
    /// could not serve a large cluster's lists within the agents' timeout.
    pub fn raise_priority(&self) -> Result<()> {
        let mut renice = std::process::Command::new("renice");
        let output = renice.args(["-15", "-p", &self.thread_id.to_string()]).output()?;
        anyhow::ensure!(output.status.success(), "{output:?}");
        Ok(())
    }

    /// Returns the listen address, even while the server is stopped.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the base URL for clients.
    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Returns a kubeconfig for this server, as JSON (which is valid YAML).
    pub fn kubeconfig(&self) -> String {
        let user = self.shared.token.as_ref().map_or(json!({}), |token| json!({"token": token}));
        json!({
            "apiVersion": "v1", "kind": "Config", "current-context": "test",
            "clusters": [{"name": "test", "cluster": {"server": self.url()}}],
            "users": [{"name": "test", "user": user}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        })
        .to_string()
    }

    /// Writes [`Self::kubeconfig`] to a file.
    pub fn write_kubeconfig(&self, path: &Path) -> Result<()> {
        std::fs::write(path, self.kubeconfig())
            .with_context(|| format!("cannot write {}", path.display()))
    }

    /// Simulates an outage: closes the port and all connections and watches. Stored objects are
    /// kept, and tests can still modify them.
    pub fn stop(&self) -> Result<()> {
        let (done, wait) = mpsc::channel();
        self.send_command(Command::Stop(done))?;
        wait.recv().context("the API server thread has exited")
    }

    /// Listens on the same port again after [`Self::stop`].
    pub fn resume(&mut self) -> Result<()> {
        let address = self.address;
        let bind = move || std::net::TcpListener::bind(address);
        let mut socket = None;
        // A process that another test has just forked holds the old socket until it calls exec.
        crate::wait_until(&format!("{address} to be free"), crate::WAIT_TIMEOUT, || {
            socket =
                Some(self.netns.as_ref().map_or_else(|| Ok(bind()), |netns| netns.run(bind))??);
            Ok(true)
        })?;
        let socket = socket.context("the API server has no socket")?;
        self.address = socket.local_addr()?;
        let (done, wait) = mpsc::channel();
        self.send_command(Command::Serve(socket, done))?;
        Ok(wait.recv().context("the API server thread has exited")??)
    }

    fn send_command(&self, command: Command) -> Result<()> {
        let command_tx = self.command_tx.as_ref().context("the API server was dropped")?;
        command_tx.send(command).map_err(|_| anyhow!("the API server thread has exited"))
    }
}

/// A snapshot of an API server's store.
#[derive(Debug, Clone)]
pub struct Backup(Store);

impl Drop for ApiServer {
    fn drop(&mut self) {
        self.command_tx = None;
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// Direct access to objects, bypassing HTTP and its checks, as if other clients had written them.
/// Resources are named `PLURAL` or `PLURAL.GROUP`. Cluster-scoped objects use the namespace "".
impl ApiServer {
    fn resource(&self, name: &str) -> Result<Arc<Resource>> {
        let found = lock(&self.shared.catalog).named(name);
        found.with_context(|| format!("the test server has no resource `{name}`"))
    }

    /// Creates or replaces a whole object, including its status, and returns it with its UID and
    /// resource version. For Endpoints, also writes the matching EndpointSlice.
    pub fn put(&self, object: &Value) -> Result<Value> {
        let resource = lock(&self.shared.catalog).for_object(object);
        let resource =
            resource.with_context(|| format!("no such apiVersion and kind: {object}"))?;
        let meta = |field: &str| object["metadata"][field].as_str().unwrap_or_default();
        let key = Key::new(&resource.qualified(), meta("namespace"), meta("name"));
        if key.name.is_empty() || key.namespace.is_empty() == resource.namespaced {
            return Err(anyhow!(
                "{} needs a name, and a namespace if and only if it is namespaced: {object}",
                resource.kind
            ));
        }
        let mut object = object.clone();
        validate::defaults(&resource, &mut object);
        let now = timestamp(SystemTime::now());
        let stored = self.shared.change(|store| match store.get(&key) {
            Some(_) => store.update(key, object),
            None => store.create(key, object, &now),
        })?;
        if resource.kind == "Endpoints" {
            self.put(&objects::endpoint_slice(&stored))?;
        }
        Ok(Value::clone(&stored))
    }

    /// Returns the object, if it exists.
    pub fn get(&self, resource: &str, namespace: &str, name: &str) -> Result<Option<Value>> {
        let key = Key::new(&self.resource(resource)?.qualified(), namespace, name);
        Ok(lock(&self.shared.store).get(&key).map(|object| Value::clone(object)))
    }

    /// Lists the objects of a resource, in all namespaces if `namespace` is "".
    pub fn list(&self, resource: &str, namespace: &str) -> Result<Vec<Value>> {
        let resource = self.resource(resource)?.qualified();
        let store = lock(&self.shared.store);
        let objects = store.list(&resource, namespace, store.revision())?;
        Ok(objects.iter().map(|(_, object)| Value::clone(object)).collect())
    }

    /// Modifies an existing object.
    pub fn edit(
        &self,
        resource: &str,
        namespace: &str,
        name: &str,
        change: impl FnOnce(&mut Value),
    ) -> Result<Value> {
        let key = Key::new(&self.resource(resource)?.qualified(), namespace, name);
        let stored = self.shared.change(|store| {
            let old = store.get(&key).with_context(|| format!("there is no {key:?}"))?;
            let mut object = Value::clone(old);
            change(&mut object);
            anyhow::Ok(store.update(key, object)?)
        })?;
        Ok(Value::clone(&stored))
    }

    /// Deletes an object, ignoring its finalizers.
    pub fn delete(&self, resource: &str, namespace: &str, name: &str) -> Result<()> {
        let key = Key::new(&self.resource(resource)?.qualified(), namespace, name);
        self.shared.change(|store| store.remove(key))?;
        Ok(())
    }

    /// Returns the Events of both the core and `events.k8s.io` groups, oldest first.
    pub fn events(&self) -> Result<Vec<objects::SeenEvent>> {
        let mut all = self.list("events", "")?;
        all.extend(self.list("events.events.k8s.io", "")?);
        let version = |object: &Value| {
            object["metadata"]["resourceVersion"].as_str().and_then(|v| v.parse::<u64>().ok())
        };
        all.sort_by_key(version);
        Ok(all.iter().map(objects::SeenEvent::from_json).collect())
    }
}

/// Fault injection.
impl ApiServer {
    /// Adds a rule that applies `effect` to requests with `verb` (any if `None`) for `resource`
    /// (`PLURAL.GROUP`, `nodes/status`, or `*` for all). `times` limits how often the rule applies.
    /// The first matching rule wins.
    pub fn inject(
        &self,
        verb: Option<Verb>,
        resource: &str,
        effect: Effect,
        times: Option<usize>,
    ) -> RuleId {
        lock(&self.shared.rules).add(verb, resource, effect, times)
    }

    /// Responds with 403 until the rule is removed.
    pub fn deny(&self, verb: Verb, resource: &str) -> RuleId {
        self.inject(Some(verb), resource, Effect::Deny, None)
    }

    /// Removes a rule.
    pub fn remove_rule(&self, rule: RuleId) {
        lock(&self.shared.rules).remove(rule);
    }

    /// Removes all rules.
    pub fn clear_rules(&self) {
        lock(&self.shared.rules).clear();
    }

    /// Enables or disables an API group, a group version or a resource, as if its CRD were
    /// installed or removed. Closes all open watches.
    pub fn serve(&self, what: &str, served: bool) {
        lock(&self.shared.catalog).serve(what, served);
        self.close_watches();
    }

    /// Serves a custom resource without a status, given its `apiVersion`.
    pub fn add_custom_resource(
        &self,
        api_version: &str,
        plural: &str,
        kind: &str,
        namespaced: bool,
    ) {
        let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
        let [group, version, plural, kind] = [group, version, plural, kind].map(str::to_owned);
        let resource =
            Resource { group, version, plural, kind, namespaced, status: false, custom: true };
        lock(&self.shared.catalog).add(resource);
    }

    /// Expires all resource versions issued so far, so that requests for them get 410. Open watches
    /// continue.
    pub fn compact(&self) {
        self.shared.change(Store::compact);
    }

    /// Returns a snapshot of the store.
    pub fn backup(&self) -> Backup {
        Backup(lock(&self.shared.store).clone())
    }

    /// Restores a snapshot, including its resource versions. Call this between [`Self::stop`] and
    /// [`Self::resume`].
    pub fn restore(&self, backup: Backup) {
        self.shared.change(|store| *store = backup.0);
    }

    /// Closes all open watches without sending an error event.
    pub fn close_watches(&self) {
        self.shared.close_signal.send_modify(|count| *count += 1);
    }

    /// Sends a bookmark to all watches that allow bookmarks.
    pub fn bookmark(&self) {
        self.shared.bookmark_signal.send_modify(|count| *count += 1);
    }
}

/// Request statistics.
impl ApiServer {
    /// Returns the request and byte counters.
    pub fn counts(&self) -> Counts {
        lock(&self.shared.stats).counts.clone()
    }

    /// Returns the last 100,000 resource requests, oldest first.
    pub fn requests(&self) -> Vec<LoggedRequest> {
        lock(&self.shared.stats).log.iter().cloned().collect()
    }

    /// Returns the permissions (such as `get pods`) granted through [`Builder::rbac`] that no
    /// request has used.
    pub fn unused_permissions(&self) -> BTreeSet<String> {
        lock(&self.shared.permissions).as_ref().map_or_default(Permissions::unused)
    }

    /// Returns the number of open watches per resource.
    pub fn open_watches(&self) -> BTreeMap<String, usize> {
        server::open_watches(&self.shared)
    }

    /// Returns the store's current resource version.
    pub fn revision(&self) -> u64 {
        lock(&self.shared.store).revision()
    }
}
