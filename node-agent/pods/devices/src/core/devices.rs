//! Devices that plugins offer as extended resources, and the choice of some for a container.
//! Source: kubelet `cm/devicemanager/manager.go`.

use super::alignment::{ANY, Demand, NodeMask, node_bit};
use super::device_plugin::{HEALTHY, ListAndWatchResponse, RegisterRequest, VERSION};
use skep_object::selector::is_qualified_name;
use skep_pods_lifecycle::pod::resources::is_extended_resource;
use std::collections::{BTreeMap, BTreeSet};

/// A device as its plugin reports it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Device {
    /// Whether containers may get it.
    pub healthy: bool,
    /// Its NUMA nodes; 0 if unknown.
    pub nodes: NodeMask,
}

/// The devices of one resource by id.
pub type Devices = BTreeMap<String, Device>;

/// Reads the list of a plugin.
pub fn read(list: ListAndWatchResponse) -> Devices {
    let device = |device: super::device_plugin::Device| {
        let nodes = device.topology.iter().flat_map(|place| &place.nodes);
        let nodes =
            nodes.filter_map(|node| u32::try_from(node.id).ok()).fold(0, |all, id| all | node_bit(id));
        (device.id, Device { healthy: device.health == HEALTHY, nodes })
    };
    list.devices.into_iter().map(device).collect()
}

/// Why a plugin with these versions of the API cannot offer a resource.
pub fn check_plugin(resource: &str, versions: &[String]) -> Result<(), String> {
    if !versions.iter().any(|version| version == VERSION) {
        return Err(format!("device plugin API versions {versions:?} are not supported; use {VERSION}"));
    }
    if !is_extended_resource(resource) || !is_qualified_name(resource) {
        return Err(format!("invalid resource name {resource:?}; use one such as example.com/gpu"));
    }
    Ok(())
}

/// Why a plugin cannot be registered.
pub fn check_registration(request: &RegisterRequest) -> Result<(), String> {
    check_plugin(&request.resource_name, std::slice::from_ref(&request.version))?;
    let endpoint = &request.endpoint;
    if endpoint.is_empty() || endpoint.contains('/') {
        return Err(format!(
            "invalid endpoint {endpoint:?}; use the name of a socket in the directory of kubelet.sock"
        ));
    }
    Ok(())
}

/// Candidates for the devices of a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Choice {
    /// The resource.
    pub resource: String,
    /// Number of devices to choose.
    pub count: usize,
    /// Devices that the container gets in any case: those of init containers that have ended, and the only ones on the right NUMA nodes.
    pub inherited: BTreeSet<String>,
    /// Free devices.
    pub available: BTreeSet<String>,
}

impl Choice {
    /// Candidates for `count` devices, without the `used` ones except those in `ended`; an error if they are too few.
    pub fn new(
        (resource, count): (&str, usize),
        devices: Option<&Devices>,
        used: &BTreeSet<String>,
        ended: &BTreeSet<String>,
    ) -> Result<Self, String> {
        let Some(devices) = devices else {
            return Err(format!("cannot allocate unregistered device {resource}"));
        };
        let healthy = || devices.iter().filter(|(_, device)| device.healthy).map(|(id, _)| id);
        if healthy().next().is_none() {
            return Err(format!("no healthy devices present; cannot allocate unhealthy devices {resource}"));
        }
        let inherited: BTreeSet<String> =
            healthy().filter(|id| ended.contains(*id)).take(count).cloned().collect();
        let available: BTreeSet<String> = healthy().filter(|id| !used.contains(*id)).cloned().collect();
        let (needed, free) = (count - inherited.len(), available.len());
        if needed > free {
            return Err(format!(
                "requested number of devices unavailable for {resource}. Requested: {needed}, Available: {free}"
            ));
        }
        Ok(Self { resource: resource.to_owned(), count, inherited, available })
    }

    /// What the choice needs of each NUMA node.
    pub fn demand(&self, devices: &Devices) -> Demand {
        let all: Vec<NodeMask> = devices.values().map(|device| device.nodes).collect();
        if all.iter().all(|nodes| *nodes == 0) {
            // The plugin does not know where its devices are.
            return Demand::default();
        }
        let candidates = self.available.iter().chain(&self.inherited);
        let free = candidates.filter_map(|id| devices.get(id)).map(|device| device.nodes).collect();
        Demand { count: self.count, all, free }
    }

    /// Leaves only the devices on these NUMA nodes if they are enough; otherwise the container gets all of them, and others.
    pub fn narrow(&mut self, devices: &Devices, nodes: NodeMask) {
        if nodes == ANY {
            return;
        }
        let is_near = |id: &&String| devices.get(*id).is_some_and(|device| device.nodes & nodes != 0);
        let near: BTreeSet<String> = self.available.iter().filter(is_near).cloned().collect();
        if near.len() + self.inherited.len() >= self.count {
            self.available = near;
        } else {
            self.available.retain(|id| !near.contains(id));
            self.inherited.extend(near);
        }
    }

    /// The chosen devices; the plugin's preference counts as far as it is possible.
    pub fn choose(&self, preferred: &[String]) -> Vec<String> {
        let mut out = self.inherited.clone();
        let preferred = preferred.iter().filter(|id| self.available.contains(*id));
        for id in preferred.chain(&self.available) {
            if out.len() >= self.count {
                break;
            }
            out.insert(id.clone());
        }
        out.into_iter().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_testing::random_numbers;

    fn ids(text: &str) -> BTreeSet<String> {
        text.split_whitespace().map(str::to_owned).collect()
    }

    /// Devices `a` to `d` on two NUMA nodes; `d` is unhealthy.
    fn devices() -> Devices {
        let device =
            |(id, healthy, nodes): (&str, bool, NodeMask)| (id.to_owned(), Device { healthy, nodes });
        [("a", true, 1), ("b", true, 2), ("c", true, 2), ("d", false, 1)].into_iter().map(device).collect()
    }

    fn choice(count: usize, used: &str, ended: &str) -> Result<Choice, String> {
        Choice::new(("x.y/gpu", count), Some(&devices()), &ids(used), &ids(ended))
    }

    #[test]
    fn missing_devices_are_refused_with_the_reason() {
        let of =
            |devices: Option<&Devices>| Choice::new(("x.y/gpu", 1), devices, &ids(""), &ids("")).unwrap_err();
        assert_eq!(of(None), "cannot allocate unregistered device x.y/gpu");
        let unhealthy = "no healthy devices present; cannot allocate unhealthy devices x.y/gpu";
        assert_eq!(of(Some(&Devices::new())), unhealthy);
        let message = "requested number of devices unavailable for x.y/gpu. Requested: 2, Available: 1";
        assert_eq!(choice(2, "a b", "").unwrap_err(), message);
        assert_eq!(choice(2, "a b", "b").unwrap().choose(&[]), ["b", "c"]);
    }

    #[test]
    fn plugins_and_numa_nodes_decide_among_free_devices() {
        let preferred = ["d".to_owned(), "c".to_owned()];
        assert_eq!(choice(1, "", "").unwrap().choose(&preferred), ["c"], "d is unhealthy");
        let mut near = choice(1, "", "").unwrap();
        near.narrow(&devices(), 2);
        assert_eq!(near.available, ids("b c"));
        near.narrow(&devices(), 1);
        assert_eq!(near.available, ids("b c"), "none would be left");
        assert_eq!(near.demand(&devices()), Demand { count: 1, all: vec![1, 2, 2, 1], free: vec![2, 2] });
        let mut all = choice(2, "", "").unwrap();
        all.narrow(&devices(), ANY);
        assert_eq!(all.choose(&[]), ["a", "b"]);
        let mut partly = choice(2, "b", "").unwrap();
        partly.narrow(&devices(), 2);
        assert_eq!((partly.inherited.clone(), partly.available.clone()), (ids("c"), ids("a")));
        assert_eq!(partly.choose(&preferred), ["a", "c"]);
        let unknown = Devices::from([("a".to_owned(), Device { healthy: true, nodes: 0 })]);
        assert_eq!(near.demand(&unknown), Demand::default());
    }

    #[test]
    fn no_device_is_given_twice() {
        let mut below = random_numbers(5);
        let healthy = Device { healthy: true, nodes: 1 };
        let all: Devices = (0..8u32).map(|id| (id.to_string(), healthy)).collect();
        let mut used = BTreeSet::new();
        for _ in 0..200 {
            let count = below(4) as usize;
            match Choice::new(("x.y/gpu", count), Some(&all), &used, &BTreeSet::new()) {
                Ok(choice) => {
                    let chosen = choice.choose(&[below(8).to_string()]);
                    assert_eq!(chosen.len(), count);
                    for id in chosen {
                        assert!(used.insert(id.clone()), "{id} is in use");
                    }
                }
                Err(message) => {
                    assert!(used.len() + count > all.len(), "{message}");
                    used.clear();
                }
            }
        }
    }

    #[test]
    fn invalid_registrations_name_the_remedy() {
        let request = |version: &str, resource: &str, endpoint: &str| RegisterRequest {
            version: version.into(),
            endpoint: endpoint.into(),
            resource_name: resource.into(),
            options: None,
        };
        assert_eq!(check_registration(&request("v1beta1", "x.y/gpu", "a.sock")), Ok(()));
        for (bad, words) in [
            (request("v1alpha1", "x.y/gpu", "a.sock"), "use v1beta1"),
            (request("v1beta1", "gpu", "a.sock"), "example.com/gpu"),
            (request("v1beta1", "kubernetes.io/gpu", "a.sock"), "example.com/gpu"),
            (request("v1beta1", "x.y/a b", "a.sock"), "example.com/gpu"),
            (request("v1beta1", "x.y/gpu", "../a.sock"), "name of a socket"),
            (request("v1beta1", "x.y/gpu", ""), "name of a socket"),
        ] {
            assert!(check_registration(&bad).unwrap_err().contains(words), "{bad:?}");
        }
    }
}
