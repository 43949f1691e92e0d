//! The AuthenticationConfiguration: its structure, and how it is read from a file or made from flags. Pure: no clock or I/O.

use crate::document::{self, Node};
use skep_client::text::tidy_pem;

/// `AuthenticationConfiguration`.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Configuration {
    /// `jwt`: the issuers whose tokens are accepted.
    pub(crate) jwt: Vec<JwtAuthenticator>,
    /// `anonymous`, if the file has it.
    pub(crate) anonymous: Option<Anonymous>,
}

/// Who may send requests without credentials.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Anonymous {
    /// Whether such requests are allowed.
    pub(crate) enabled: bool,
    /// The only allowed paths; empty for all.
    pub(crate) paths: Vec<String>,
}

/// An issuer and what its tokens mean.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct JwtAuthenticator {
    /// The issuer.
    pub(crate) issuer: Issuer,
    /// Conditions on claims.
    pub(crate) claim_rules: Vec<ClaimRule>,
    /// How claims become a user.
    pub(crate) mappings: ClaimMappings,
    /// Conditions on users.
    pub(crate) user_rules: Vec<UserRule>,
}

/// `issuer`.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Issuer {
    /// Its URL, the claim `iss` of its tokens.
    pub(crate) url: String,
    /// URL of the discovery document, if it is elsewhere.
    pub(crate) discovery_url: String,
    /// CA certificates in PEM; empty for those of the system.
    pub(crate) certificate_authority: String,
    /// A token must be for one of these.
    pub(crate) audiences: Vec<String>,
    /// `audienceMatchPolicy`.
    pub(crate) match_policy: String,
    /// `egressSelectorType`.
    pub(crate) egress_selector: String,
}

impl Issuer {
    /// URL of the discovery document.
    pub(super) fn discovery_document(&self) -> String {
        if self.discovery_url.is_empty() {
            let url = self.url.strip_suffix('/').unwrap_or(&self.url);
            format!("{url}/.well-known/openid-configuration")
        } else {
            self.discovery_url.clone()
        }
    }
}

/// An entry of `claimValidationRules`.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct ClaimRule {
    /// The claim that must have `required`, or empty.
    pub(crate) claim: String,
    /// `requiredValue`.
    pub(crate) required: String,
    /// The expression that must hold, or empty.
    pub(crate) expression: String,
    /// `message`.
    pub(crate) message: String,
}

/// `claimMappings`.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct ClaimMappings {
    /// The user name.
    pub(crate) username: Mapping,
    /// The groups.
    pub(crate) groups: Mapping,
    /// The unique id.
    pub(crate) uid: Mapping,
    /// Keys of extra fields with their expressions.
    pub(crate) extra: Vec<(String, String)>,
}

/// A claim or an expression.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Mapping {
    /// The claim, or empty.
    pub(crate) claim: String,
    /// The prefix of the claim's value.
    pub(crate) prefix: Option<String>,
    /// The expression, or empty.
    pub(crate) expression: String,
}

/// An entry of `userValidationRules`.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct UserRule {
    /// The expression that must hold.
    pub(crate) expression: String,
    /// `message`.
    pub(crate) message: String,
}

impl Configuration {
    /// Reads a file.
    pub(crate) fn read(text: &[u8]) -> Result<Self, String> {
        document::read(text, "AuthenticationConfiguration", &["jwt", "anonymous"], |root| Configuration {
            jwt: root.field("jwt").items().iter().map(jwt_authenticator).collect(),
            anonymous: anonymous(&root.field("anonymous")),
        })
    }
}

fn anonymous(node: &Node<'_>) -> Option<Anonymous> {
    let node = node.only(&["enabled", "conditions"]);
    let path = |condition: &Node<'_>| condition.only(&["path"]).field("path").text();
    node.exists().then(|| Anonymous {
        enabled: node.field("enabled").flag().unwrap_or_default(),
        paths: node.field("conditions").items().iter().map(path).collect(),
    })
}

fn jwt_authenticator(node: &Node<'_>) -> JwtAuthenticator {
    let node = node.only(&["issuer", "claimValidationRules", "claimMappings", "userValidationRules"]);
    JwtAuthenticator {
        issuer: issuer(&node.field("issuer")),
        claim_rules: node.field("claimValidationRules").items().iter().map(claim_rule).collect(),
        mappings: mappings(&node.field("claimMappings")),
        user_rules: node.field("userValidationRules").items().iter().map(user_rule).collect(),
    }
}

fn issuer(node: &Node<'_>) -> Issuer {
    let node = node.only(&[
        "url",
        "discoveryURL",
        "certificateAuthority",
        "audiences",
        "audienceMatchPolicy",
        "egressSelectorType",
    ]);
    Issuer {
        url: node.field("url").text(),
        discovery_url: node.field("discoveryURL").text(),
        certificate_authority: tidy_pem(&node.field("certificateAuthority").text()),
        audiences: node.field("audiences").texts(),
        match_policy: node.field("audienceMatchPolicy").text(),
        egress_selector: node.field("egressSelectorType").text(),
    }
}

fn claim_rule(node: &Node<'_>) -> ClaimRule {
    let node = node.only(&["claim", "requiredValue", "expression", "message"]);
    ClaimRule {
        claim: node.field("claim").text(),
        required: node.field("requiredValue").text(),
        expression: node.field("expression").text(),
        message: node.field("message").text(),
    }
}

fn user_rule(node: &Node<'_>) -> UserRule {
    let node = node.only(&["expression", "message"]);
    UserRule { expression: node.field("expression").text(), message: node.field("message").text() }
}

fn mappings(node: &Node<'_>) -> ClaimMappings {
    let node = node.only(&["username", "groups", "uid", "extra"]);
    let extra = |entry: &Node<'_>| {
        let entry = entry.only(&["key", "valueExpression"]);
        (entry.field("key").text(), entry.field("valueExpression").text())
    };
    ClaimMappings {
        username: mapping(&node.field("username"), &["claim", "prefix", "expression"]),
        groups: mapping(&node.field("groups"), &["claim", "prefix", "expression"]),
        uid: mapping(&node.field("uid"), &["claim", "expression"]),
        extra: node.field("extra").items().iter().map(extra).collect(),
    }
}

fn mapping(node: &Node<'_>, fields: &[&str]) -> Mapping {
    let node = node.only(fields);
    Mapping {
        claim: node.field("claim").text(),
        prefix: node.field("prefix").optional_text(),
        expression: node.field("expression").text(),
    }
}

/// The settings of one issuer, as kube-apiserver's `--oidc-*` flags have them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OidcSettings {
    /// URL of the issuer.
    pub issuer_url: String,
    /// The client id, for which tokens must be.
    pub client_id: String,
    /// The claim with the user name.
    pub username_claim: String,
    /// Prefix of user names; `-` for none, empty for the default: the issuer's URL, except for e-mail addresses.
    pub username_prefix: String,
    /// The claim with the groups, or empty.
    pub groups_claim: String,
    /// Prefix of groups.
    pub groups_prefix: String,
    /// Claims that tokens must have, with their values.
    pub required_claims: Vec<(String, String)>,
    /// CA certificates in PEM; empty for those of the system.
    pub certificate_authority: String,
    /// Accepted signature algorithms.
    pub signing_algorithms: Vec<String>,
}

impl From<&OidcSettings> for Configuration {
    fn from(settings: &OidcSettings) -> Self {
        let prefix = match (settings.username_prefix.as_str(), settings.username_claim.as_str()) {
            ("-", _) | ("", "email") => String::new(),
            ("", _) => format!("{}#", settings.issuer_url),
            (prefix, _) => prefix.to_owned(),
        };
        let claim = |claim: &str, prefix: String| Mapping {
            claim: claim.to_owned(),
            prefix: Some(prefix),
            expression: String::new(),
        };
        let groups = if settings.groups_claim.is_empty() {
            Mapping::default()
        } else {
            claim(&settings.groups_claim, settings.groups_prefix.clone())
        };
        let required = settings.required_claims.iter().map(|(claim, required)| ClaimRule {
            claim: claim.clone(),
            required: required.clone(),
            ..ClaimRule::default()
        });
        let jwt = JwtAuthenticator {
            issuer: Issuer {
                url: settings.issuer_url.clone(),
                certificate_authority: settings.certificate_authority.clone(),
                audiences: vec![settings.client_id.clone()],
                ..Issuer::default()
            },
            claim_rules: required.collect(),
            mappings: ClaimMappings {
                username: claim(&settings.username_claim, prefix),
                groups,
                ..ClaimMappings::default()
            },
            user_rules: Vec::new(),
        };
        Configuration { jwt: vec![jwt], anonymous: None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn username_prefix_defaults_to_the_issuer() {
        for (claim, prefix, wanted) in [
            ("sub", "", "https://a#"),
            ("email", "", ""),
            ("sub", "-", ""),
            ("email", "-", ""),
            ("email", "oidc:", "oidc:"),
        ] {
            let settings = OidcSettings {
                issuer_url: "https://a".into(),
                username_claim: claim.into(),
                username_prefix: prefix.into(),
                ..OidcSettings::default()
            };
            let configuration = Configuration::from(&settings);
            assert_eq!(
                configuration.jwt[0].mappings.username.prefix.as_deref(),
                Some(wanted),
                "{claim} {prefix}"
            );
        }
    }

    #[test]
    fn discovery_document_is_below_the_issuer_or_elsewhere() {
        let issuer = Issuer { url: "https://a/b/".into(), ..Issuer::default() };
        assert_eq!(issuer.discovery_document(), "https://a/b/.well-known/openid-configuration");
        let issuer = Issuer { discovery_url: "https://c/d".into(), ..issuer };
        assert_eq!(issuer.discovery_document(), "https://c/d");
    }
}
