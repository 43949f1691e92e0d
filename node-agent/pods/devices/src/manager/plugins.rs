//! Device plugins: their registration, the devices that they report, and calls to them. They register at the agent's own socket, or
//! in the directory of all plugins. Source: kubelet `cm/devicemanager/plugin/v1beta1`.

use super::Assignments;
use crate::core::device_plugin::{
    AllocateRequest, ContainerAllocateResponse, ContainerPreferredAllocationRequest, DeviceIds,
    DevicePluginOptions, ListAndWatchRequest, OptionsRequest, PreStartContainerRequest,
    PreferredAllocationRequest, RegisterRequest,
};
use crate::core::devices::{Choice, Devices, check_plugin, check_registration, read};
use k8s_openapi::api::core::v1::Pod;
use skep_macros::dyn_async;
use skep_pods_plugins::grpc::rpc::{Call, Empty};
use skep_pods_plugins::grpc::{self, CallError, Client, HttpRequest, HttpResponse};
use skep_pods_plugins::{PluginHandler, messages};
use std::collections::BTreeSet;
use std::io;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tokio::task::AbortHandle;
use tonic::{Code, Status};

/// Name of the agent's socket.
const SOCKET: &str = "kubelet.sock";
/// The type of plugins that offer devices.
const KIND: &str = "DevicePlugin";
/// Time limit of a call. New pods wait for it one after the other.
const LIMIT: Duration = Duration::from_secs(30);
/// Time limit for a plugin to show that it does not hang, and the pause after which it is asked again.
const PING: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(5));
/// How long to wait for a plugin that registers before it listens, and between attempts.
const START: Duration = Duration::from_secs(10);
const RETRY: Duration = Duration::from_millis(200);
/// How long the devices of an ended plugin remain in the node's capacity.
const GRACE: Duration = Duration::from_secs(300);

/// A registered plugin.
#[derive(Debug)]
pub(super) struct Plugin {
    client: Client,
    /// The methods that it wants to be called.
    options: DevicePluginOptions,
    /// Follows its devices.
    follower: AbortHandle,
    /// When it last failed to answer in time.
    silent_at: Option<Instant>,
}

/// Removes the sockets of plugins: they register again when theirs is gone.
fn remove_sockets(dir: &Path) {
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_socket()) {
            let _ = std::fs::remove_file(entry.path());
        }
    }
}

/// Asks a new plugin which methods it wants to be called.
async fn options(client: &Client) -> Result<DevicePluginOptions, CallError> {
    let began = Instant::now();
    loop {
        match client.call(OptionsRequest {}, LIMIT).await {
            Err(error) if error.code == Code::Unavailable && began.elapsed() < START => {
                tokio::time::sleep(RETRY).await;
            }
            answer => return answer,
        }
    }
}

#[dyn_async]
impl PluginHandler for Assignments {
    fn kind(&self) -> &'static str {
        KIND
    }

    async fn register(&self, plugin: &messages::Plugin) -> Result<(), String> {
        check_plugin(&plugin.name, &plugin.versions)?;
        let connected = self.connect(plugin.name.clone(), plugin.endpoint.clone()).await;
        connected.map_err(|error| error.to_string())
    }

    /// Does nothing: the devices of a plugin become unhealthy when its connection ends.
    async fn unregister(&self, _plugin: &messages::Plugin) {}
}

impl Assignments {
    /// Serves the registration of device plugins, whose sockets are in the same directory.
    pub fn serve_plugins(&self, dir: &Path) -> io::Result<()> {
        remove_sockets(dir);
        let listener = grpc::listen(&dir.join(SOCKET))?;
        let (assignments, dir) = (self.clone(), dir.to_owned());
        tokio::spawn(grpc::serve(listener, move |request| assignments.clone().answer(dir.clone(), request)));
        Ok(())
    }

    async fn answer(self, dir: PathBuf, request: HttpRequest) -> HttpResponse {
        match request.uri().path() {
            RegisterRequest::PATH => {
                let register = move |plugin: RegisterRequest| {
                    let (assignments, dir) = (self.clone(), dir.clone());
                    async move { assignments.register_beside(&dir, plugin).await }
                };
                grpc::unary_async(request, register).await
            }
            _ => grpc::unknown(&request),
        }
    }

    /// Registers a plugin whose socket is in this directory.
    async fn register_beside(&self, dir: &Path, request: RegisterRequest) -> Result<Empty, Status> {
        let resource = request.resource_name.clone();
        let registered = match check_registration(&request) {
            Err(why) => Err(Status::invalid_argument(why)),
            Ok(()) => {
                let connected = self.connect(request.resource_name, dir.join(request.endpoint)).await;
                connected.map_err(|error| Status::internal(format!("the plugin gives no options: {error}")))
            }
        };
        if let Err(status) = &registered {
            tracing::warn!(%resource, why = status.message(), "refusing a device plugin");
        }
        registered.map(|()| Empty {})
    }

    /// Begins to use the plugin behind a socket, in place of another one for the same resource.
    async fn connect(&self, resource: String, socket: PathBuf) -> Result<(), CallError> {
        let client = Client::new(socket.clone())?;
        let options = options(&client).await?;
        tracing::info!(%resource, socket = %socket.display(), "device plugin registered");
        let mut state = self.0.state.lock();
        let follower = tokio::spawn(self.clone().follow(client.clone(), resource.clone())).abort_handle();
        let plugin = Plugin { client, options, follower, silent_at: None };
        if let Some(before) = state.plugins.insert(resource.clone(), plugin) {
            before.follower.abort();
        }
        if state.record.resources.insert(resource) {
            self.save(&state.record);
        }
        Ok(())
    }

    /// Keeps the devices of a plugin up to date until it ends.
    async fn follow(self, client: Client, resource: String) {
        let reason = match self.watch(&client, &resource).await {
            Ok(()) => "it closed the connection".to_owned(),
            Err(error) => error.to_string(),
        };
        tracing::warn!(%resource, %reason, "device plugin disconnected; its devices are unhealthy until it registers again");
        let disable = |devices: &mut Devices| devices.values_mut().for_each(|device| device.healthy = false);
        self.update(&resource, true, disable);
        tokio::time::sleep(GRACE).await;
        self.update(&resource, true, Devices::clear);
    }

    async fn watch(&self, client: &Client, resource: &str) -> Result<(), CallError> {
        let mut lists = client.stream(ListAndWatchRequest {}).await?;
        while let Some(list) = lists.message().await? {
            self.update(resource, false, |devices| *devices = read(list));
        }
        Ok(())
    }

    /// Changes the devices of a plugin, which may have ended.
    fn update(&self, resource: &str, has_ended: bool, change: impl FnOnce(&mut Devices)) {
        let mut state = self.0.state.lock();
        if has_ended {
            state.inventory.ended.insert(resource.to_owned());
        } else {
            state.inventory.ended.remove(resource);
        }
        change(state.inventory.devices.entry(resource.to_owned()).or_default());
        self.0.changed.notify_one();
        self.0.health.notify_one();
    }

    fn plugin(&self, resource: &str) -> Option<(Client, DevicePluginOptions)> {
        let state = self.0.state.lock();
        state.plugins.get(resource).map(|plugin| (plugin.client.clone(), plugin.options))
    }

    /// A resource of the pod whose plugin hangs.
    pub async fn silent_plugin(&self, pod: &Pod) -> Option<String> {
        let spec = pod.spec.as_ref()?;
        let containers = spec.init_containers.iter().flatten().chain(&spec.containers);
        let limits = containers.filter_map(|c| c.resources.as_ref()?.limits.as_ref());
        let resources: BTreeSet<&String> = limits.flat_map(|limits| limits.keys()).collect();
        for resource in resources {
            let known = self.0.state.lock().plugins.get(resource).map(|it| (it.client.clone(), it.silent_at));
            let Some((client, silent_at)) = known else { continue };
            if silent_at.is_some_and(|at| at.elapsed() < PING.1) {
                return Some(resource.clone());
            }
            if tokio::time::timeout(PING.0, client.call(OptionsRequest {}, LIMIT)).await.is_err() {
                if let Some(plugin) = self.0.state.lock().plugins.get_mut(resource) {
                    plugin.silent_at = Some(Instant::now());
                }
                return Some(resource.clone());
            }
        }
        None
    }

    /// Chooses devices, as the plugin prefers.
    pub(super) async fn choose(&self, choice: &Choice) -> Vec<String> {
        let plugin = self.plugin(&choice.resource);
        let has_alternatives = choice.inherited.len() + choice.available.len() > choice.count;
        let asked =
            plugin.filter(|(_, options)| has_alternatives && options.get_preferred_allocation_available);
        let Some((client, _)) = asked else { return choice.choose(&[]) };
        let request = ContainerPreferredAllocationRequest {
            available_device_ids: choice.inherited.union(&choice.available).cloned().collect(),
            must_include_device_ids: choice.inherited.iter().cloned().collect(),
            allocation_size: i32::try_from(choice.count).unwrap_or(i32::MAX),
        };
        let request = PreferredAllocationRequest { container_requests: vec![request] };
        match client.call(request, LIMIT).await {
            Ok(response) => {
                let preferred = response.container_responses.into_iter().next().unwrap_or_default();
                choice.choose(&preferred.ids)
            }
            Err(error) => {
                tracing::warn!(resource = %choice.resource, %error, "device plugin has no preference");
                choice.choose(&[])
            }
        }
    }

    /// Asks a plugin what a container needs to use devices.
    pub(super) async fn allocate(
        &self,
        resource: &str,
        ids: &[String],
    ) -> Result<ContainerAllocateResponse, String> {
        let Some((client, _)) = self.plugin(resource) else {
            return Err(format!("unknown Device Plugin {resource}"));
        };
        let request = AllocateRequest { container_requests: vec![DeviceIds { ids: ids.to_vec() }] };
        let response = client.call(request, LIMIT).await.map_err(|error| error.to_string())?;
        let own = response.container_responses.into_iter().next();
        own.ok_or_else(|| format!("no containers return in allocation response of {resource}"))
    }

    /// Lets a plugin prepare devices for the start of a container, if it wants to.
    pub(super) async fn prepare_devices(&self, resource: &str, ids: &[String]) -> Result<(), String> {
        let plugin = self.plugin(resource).filter(|(_, options)| options.pre_start_required);
        let Some((client, _)) = plugin else { return Ok(()) };
        let prepared = client.call(PreStartContainerRequest { ids: ids.to_vec() }, LIMIT).await;
        prepared
            .map(drop)
            .map_err(|error| format!("device plugin PreStartContainer rpc failed with err: {error}"))
    }
}
