//! Estimated costs of validation rules, as far as the schema bounds them (`apiextensions/validation/cel_validation.go`).

use skep_api::custom::rules::ESTIMATE_ALL;
use skep_api::custom::{Additional, Kind, Structural};
use skep_object::{FieldError, Path};

/// The maximum number of values of a schema in an object; `None` if it is unbounded.
pub(super) type Cardinality = Option<u64>;

/// The cardinality of a schema's children.
pub(super) fn of_parts(schema: &Structural, own: Cardinality) -> Cardinality {
    let limit = |limit: Option<i64>| limit.map(|n| u64::try_from(n).unwrap_or(0));
    let factor = match schema.kind {
        Kind::Object => match schema.additional {
            Some(Additional::Schema(_) | Additional::Allowed(_)) => limit(schema.limits.max_properties),
            None => Some(1),
        },
        Kind::Array => limit(schema.limits.max_items),
        _ => Some(1),
    };
    own.zip(factor).map(|(own, factor)| own.saturating_mul(factor))
}

/// The total cost of a schema's rules.
#[derive(Debug, Default)]
pub(super) struct Total {
    sum: u64,
    /// The most expensive ones, in descending order: at most four, each with at least one percent of the limit.
    greatest: Vec<(Path, u64)>,
}

impl Total {
    /// Adds the cost of an expression.
    pub(super) fn add(&mut self, path: &Path, cost: u64) {
        self.sum = self.sum.saturating_add(cost);
        if cost >= ESTIMATE_ALL / 100 {
            self.greatest.push((path.clone(), cost));
            self.greatest.sort_by_key(|(_, cost)| std::cmp::Reverse(*cost));
            self.greatest.truncate(4);
        }
    }

    /// The errors if the total exceeds the limit.
    pub(super) fn errors(&self, schema: &Path) -> Vec<FieldError> {
        if self.sum <= ESTIMATE_ALL {
            return Vec::new();
        }
        let why = "contributed to estimated rule cost total exceeding cost limit for entire OpenAPIv3 schema";
        let each = self.greatest.iter().map(|(path, _)| FieldError::forbidden(path, why));
        let what = "x-kubernetes-validations estimated rule cost total for entire OpenAPIv3 schema";
        let all = FieldError::forbidden(schema, exceeds(what, self.sum, ESTIMATE_ALL));
        each.chain([all]).collect()
    }
}

/// The message for a cost that exceeds a limit.
pub(super) fn exceeds(what: &str, cost: u64, limit: u64) -> String {
    let factor = cost as f64 / limit as f64;
    let factor = match factor {
        f if f > 100.0 => "more than 100x".to_owned(),
        // The factor would read as 1.0 otherwise.
        f if f < 1.5 => format!("{f:.6}x"),
        f => format!("{f:.1}x"),
    };
    format!(
        "{what} exceeds budget by factor of {factor} (try simplifying the rule, or adding maxItems, maxProperties, and \
         maxLength where arrays, maps, and strings are declared)"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn cardinality_follows_from_size_limits() {
        for (schema, own, parts) in [
            (json!({"type": "object"}), Some(2), Some(2)),
            (json!({"type": "array", "maxItems": 5}), Some(2), Some(10)),
            (json!({"type": "array"}), Some(2), None),
            (json!({"type": "object", "additionalProperties": {"type": "string"}}), Some(1), None),
            (
                json!({"type": "object", "additionalProperties": {"type": "string"}, "maxProperties": 3}),
                Some(1),
                Some(3),
            ),
            (json!({"type": "array", "maxItems": 5}), None, None),
            (json!({"type": "array", "maxItems": -1}), Some(1), Some(0)),
        ] {
            assert_eq!(of_parts(&Structural::parse(&schema).unwrap(), own), parts, "{schema}");
        }
    }

    #[test]
    fn the_most_expensive_rules_are_named() {
        let mut total = Total::default();
        for (at, cost) in
            [10, 60_000_000, 2_000_000, 50_000_000, 3_000_000, 4_000_000].into_iter().enumerate()
        {
            total.add(&Path::new("x").index(at), cost);
        }
        let shown: Vec<String> = total.errors(&Path::new("s")).iter().map(|e| e.path.to_string()).collect();
        assert_eq!(shown, ["x[1]", "x[3]", "x[5]", "x[4]", "s"]);
        assert!(exceeds("a", 1_100, 1_000).starts_with("a exceeds budget by factor of 1.100000x (try"));
        assert!(exceeds("a", 2_000, 1_000).contains("2.0x"));
        assert!(exceeds("a", 200_000, 1_000).contains("more than 100x"));
    }
}
