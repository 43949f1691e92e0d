//! Explains which Services do not fit into the Service maps. Pure: no clock or I/O.

use skep_dataplane::{ServiceView, Shortage};
use std::collections::BTreeSet;

/// Maximum number of names in a message.
const MAX_LISTED: usize = 3;

/// A message for each consequence; none if everything fits.
pub(super) fn explain(shortage: &Shortage) -> Vec<String> {
    let shares: Vec<String> = shortage.shares.iter().map(|(what, share)| format!("{share} {what}")).collect();
    let cause = |objects: &[String]| {
        let namespaces: BTreeSet<&str> = objects.iter().filter_map(|name| name.split('/').next()).collect();
        let namespaces: Vec<String> = namespaces.into_iter().map(str::to_owned).collect();
        let who = match &namespaces[..] {
            [one] => format!("the namespace {one} exceeds its"),
            several => format!("the namespaces {} each exceed their", listed(several)),
        };
        format!("the Service maps are full, and {who} share of {}", shares.join(" or "))
    };
    let Shortage { refused, random, host_ports, .. } = shortage;
    let consequences = [
        (
            refused,
            "new connections to ",
            " are refused",
            "Remove Services there, of which the oldest come first",
        ),
        (
            random,
            "",
            " select endpoints at random",
            "Use the annotation skep.dev/backend-selection for fewer Services there",
        ),
        (host_ports, "host ports of ", " are not served", "Use fewer host ports there"),
    ];
    let occurring = consequences.into_iter().filter(|(objects, ..)| !objects.is_empty());
    let message = |(objects, before, after, remedy): (&Vec<String>, _, _, _)| {
        format!(
            "{}: {before}{}{after}. {remedy}, or raise the setting ebpf-map-scale",
            cause(objects),
            listed(objects)
        )
    };
    occurring.map(message).collect()
}

/// A message for the Services whose endpoints were left out, see [`super::budget`].
pub(super) fn explain_budget(view: &ServiceView) -> Option<String> {
    let refused =
        view.services.iter().filter(|service| service.is_refused && !service.cluster_ips.is_empty());
    let names: Vec<String> =
        refused.map(|service| format!("{}/{}", service.namespace, service.name)).collect();
    (!names.is_empty()).then(|| {
        format!(
            "new connections to {} are refused: the ports times the endpoints of the Services in their namespace are far more than the \
             Service maps hold. Remove ports or Services there, or raise the setting ebpf-map-scale",
            listed(&names)
        )
    })
}

fn listed(services: &[String]) -> String {
    let first = services[..services.len().min(MAX_LISTED)].join(", ");
    match services.len().saturating_sub(MAX_LISTED) {
        0 => first,
        more => format!("{first} and {more} more"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn services_beyond_the_budget_are_named() {
        let service = |name: &str, is_refused| skep_dataplane::ServiceSpec {
            namespace: "a".into(),
            name: name.into(),
            cluster_ips: vec![[10, 96, 0, 1].into()],
            is_refused,
            ..Default::default()
        };
        assert_eq!(explain_budget(&ServiceView::from_iter([service("x", false)])), None);
        let message =
            explain_budget(&ServiceView::from_iter([service("x", false), service("y", true)])).unwrap();
        assert!(message.contains("to a/y are refused"), "{message}");
    }

    #[test]
    fn services_without_room_are_named() {
        let names = |count: u8| (1..=count).map(|n| format!("default/s{n}")).collect::<Vec<_>>();
        assert_eq!(explain(&Shortage::default()), Vec::<String>::new());
        let refused =
            explain(&Shortage { refused: names(5), shares: vec![("endpoints", 95)], ..Shortage::default() });
        assert!(
            refused[0].contains("the namespace default exceeds its share of 95 endpoints: "),
            "{refused:?}"
        );
        assert_eq!(refused.len(), 1);
        assert!(
            refused[0].contains("to default/s1, default/s2, default/s3 and 2 more are refused"),
            "{refused:?}"
        );
        let both = explain(&Shortage {
            refused: names(3),
            random: names(1),
            host_ports: vec!["a/p".into(), "b/q".into()],
            shares: vec![("source ranges", 7)],
        });
        assert!(
            both[2].contains(
                "namespaces a, b each exceed their share of 7 source ranges: host ports of a/p, b/q"
            ),
            "{both:?}"
        );
        assert!(
            both[0].contains("default/s3 are refused") && both[1].contains("default/s1 select"),
            "{both:?}"
        );
    }
}
