//! Explains which Services do not fit into the Service maps. Pure: no clock or I/O.

use skep_dataplane::Shortage;

/// Maximum number of Services in a message.
const MAX_LISTED: usize = 3;

/// A message for each consequence; none if everything fits.
pub(super) fn explain(shortage: &Shortage) -> Vec<String> {
    let refused = (!shortage.refused.is_empty()).then(|| {
        format!(
            "the Service maps are full: new connections to {} are refused. Raise the setting ebpf-map-scale, or remove \
             Services that are not needed: the oldest ones come first",
            listed(&shortage.refused)
        )
    });
    let random = (!shortage.random.is_empty()).then(|| {
        format!(
            "the Service maps have no room for consistent hashing: {} select endpoints at random. Use \
             the annotation skep.dev/backend-selection for fewer Services, or raise the setting ebpf-map-scale",
            listed(&shortage.random)
        )
    });
    refused.into_iter().chain(random).collect()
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
    fn services_without_room_are_named() {
        let names = |count: u8| (1..=count).map(|n| format!("default/s{n}")).collect::<Vec<_>>();
        assert_eq!(explain(&Shortage::default()), Vec::<String>::new());
        let refused = explain(&Shortage { refused: names(5), random: Vec::new() });
        assert_eq!(refused.len(), 1);
        assert!(
            refused[0].contains("to default/s1, default/s2, default/s3 and 2 more are refused"),
            "{refused:?}"
        );
        let both = explain(&Shortage { refused: names(3), random: names(1) });
        assert!(
            both[0].contains("default/s3 are refused") && both[1].contains("default/s1 select"),
            "{both:?}"
        );
    }
}
