//! Validates the AuthenticationConfiguration and compiles its expressions, with the rules and messages of
//! `k8s.io/apiserver/pkg/apis/apiserver/validation`. Pure: no clock or I/O.

use super::configuration::{
    ClaimMappings, ClaimRule, Configuration, Issuer, JwtAuthenticator, Mapping, UserRule,
};
use super::mapping::{ClaimSource, Condition, Expression, Rules};
use http::Uri;
use skep_api::expressions::ResultType;
use skep_api::expressions::identity::{IdentityCompiler, Variable};
use skep_object::{FieldError, Path, names};
use skep_pki::tls;
use std::collections::BTreeSet;

/// Maximum number of issuers.
const MAX_ISSUERS: usize = 64;

/// The compiled rules of each issuer. Tokens of `own_issuers` are the cluster's own.
pub(super) fn compile(
    configuration: &Configuration,
    own_issuers: &[&str],
    compiler: &dyn IdentityCompiler,
) -> Result<Vec<Rules>, Vec<FieldError>> {
    let root = Path::new("jwt");
    let count = configuration.jwt.len();
    if count > MAX_ISSUERS {
        return Err(vec![FieldError::too_many(&root, count, MAX_ISSUERS)]);
    }
    let mut validation = Validation { errors: Vec::new(), compiler };
    let (mut urls, mut discovery_urls) = (BTreeSet::new(), BTreeSet::new());
    let mut all = Vec::new();
    for (at, authenticator) in configuration.jwt.iter().enumerate() {
        let path = root.index(at);
        all.push(validation.authenticator(authenticator, own_issuers, &path));
        let issuer = &authenticator.issuer;
        for (field, url, seen) in
            [("url", &issuer.url, &mut urls), ("discoveryURL", &issuer.discovery_url, &mut discovery_urls)]
        {
            if !url.is_empty() && !seen.insert(url.as_str()) {
                let path = path.child("issuer").child(field);
                validation.errors.push(FieldError::duplicate(path, url.as_str().into()));
            }
        }
    }
    if configuration.anonymous.as_ref().is_some_and(|it| !it.enabled && !it.paths.is_empty()) {
        let why = "enabled should be set to true when conditions are defined";
        validation.errors.push(FieldError::invalid_unshown("anonymous.conditions", why));
    }
    if validation.errors.is_empty() { Ok(all) } else { Err(validation.errors) }
}

struct Validation<'a> {
    errors: Vec<FieldError>,
    compiler: &'a dyn IdentityCompiler,
}

impl Validation<'_> {
    fn invalid(&mut self, path: Path, value: &str, why: impl Into<String>) {
        self.errors.push(FieldError::invalid(path, value.into(), why));
    }

    fn required(&mut self, path: Path, why: &str) {
        self.errors.push(FieldError::required(path, why));
    }

    fn authenticator(&mut self, it: &JwtAuthenticator, own_issuers: &[&str], path: &Path) -> Rules {
        self.issuer(&it.issuer, own_issuers, &path.child("issuer"));
        let mut rules = Rules { audiences: it.issuer.audiences.clone(), ..Rules::default() };
        self.claim_rules(&it.claim_rules, &path.child("claimValidationRules"), &mut rules);
        self.mappings(&it.mappings, &path.child("claimMappings"), &mut rules);
        self.user_rules(&it.user_rules, &path.child("userValidationRules"), &mut rules);
        self.email(it, &path.child("claimMappings"));
        rules
    }

    fn issuer(&mut self, issuer: &Issuer, own_issuers: &[&str], path: &Path) {
        if issuer.url.is_empty() {
            self.required(path.child("url"), "");
        } else {
            if own_issuers.contains(&issuer.url.as_str()) {
                let why =
                    format!("URL must not overlap with disallowed issuers: [{}]", own_issuers.join(" "));
                self.invalid(path.child("url"), &issuer.url, why);
            }
            self.url(&issuer.url, path.child("url"));
        }
        if !issuer.discovery_url.is_empty() {
            let path = path.child("discoveryURL");
            if issuer.url.trim_end_matches('/') == issuer.discovery_url.trim_end_matches('/') {
                self.invalid(path.clone(), &issuer.discovery_url, "discoveryURL must be different from URL");
            }
            self.url(&issuer.discovery_url, path);
        }
        self.audiences(issuer, path);
        let authority = &issuer.certificate_authority;
        if !authority.is_empty() {
            let why = match tls::client_verifier(authority) {
                Ok(_) => None,
                Err(why) => Some(format!("data does not contain any valid RSA or ECDSA certificates: {why}")),
            };
            if let Some(why) = why {
                self.invalid(path.child("certificateAuthority"), "<omitted>", why);
            }
        }
        if !issuer.egress_selector.is_empty() {
            let why = "this server has no egress selectors: remove the field";
            self.invalid(path.child("egressSelectorType"), &issuer.egress_selector, why);
        }
    }

    fn url(&mut self, url: &str, path: Path) {
        // A fragment is no part of a `Uri`.
        let (plain, fragment) = url.split_once('#').unwrap_or((url, ""));
        let parsed = match plain.parse::<Uri>() {
            Ok(parsed) => parsed,
            Err(why) => return self.invalid(path, url, format!("parse {url:?}: {why}")),
        };
        let has_user = parsed.authority().is_some_and(|authority| authority.as_str().contains('@'));
        for (wrong, why) in [
            (parsed.scheme_str() != Some("https"), "URL scheme must be https"),
            (has_user, "URL must not contain a username or password"),
            (parsed.query().is_some_and(|query| !query.is_empty()), "URL must not contain a query"),
            (!fragment.is_empty(), "URL must not contain a fragment"),
        ] {
            if wrong {
                self.invalid(path.clone(), url, why);
            }
        }
    }

    fn audiences(&mut self, issuer: &Issuer, path: &Path) {
        let (audiences, at) = (&issuer.audiences, path.child("audiences"));
        if audiences.is_empty() {
            let why = format!("at least one {at} is required");
            return self.required(at, &why);
        }
        let mut seen = BTreeSet::new();
        for (index, audience) in audiences.iter().enumerate() {
            if audience.is_empty() {
                self.required(at.index(index), "");
            }
            if !seen.insert(audience) {
                self.errors.push(FieldError::duplicate(at.index(index), audience.as_str().into()));
            }
        }
        let why = match (audiences.len(), issuer.match_policy.as_str()) {
            (_, "MatchAny") | (1, "") => return,
            (1, _) => "audienceMatchPolicy must be empty or MatchAny for single audience",
            _ => "audienceMatchPolicy must be MatchAny for multiple audiences",
        };
        self.invalid(path.child("audienceMatchPolicy"), &issuer.match_policy, why);
    }

    /// Compiles an expression.
    fn expression(
        &mut self,
        text: &str,
        variable: Variable,
        result_type: ResultType,
        path: Path,
    ) -> Option<Expression> {
        match self.compiler.compile(text, variable, result_type) {
            Ok(program) => Some(Expression { text: text.to_owned(), program }),
            Err(why) => {
                self.invalid(path, text, why);
                None
            }
        }
    }

    fn claim_rules(&mut self, list: &[ClaimRule], path: &Path, rules: &mut Rules) {
        let (mut claims, mut expressions) = (BTreeSet::new(), BTreeSet::new());
        for (at, rule) in list.iter().enumerate() {
            let path = path.index(at);
            match (rule.claim.as_str(), rule.expression.as_str()) {
                ("", "") => self.required(path, "claim or expression is required"),
                (claim, "") => {
                    if !rule.message.is_empty() {
                        let why = "may not be specified when claim is set";
                        self.invalid(path.child("message"), &rule.message, why);
                    }
                    if !claims.insert(claim) {
                        self.errors.push(FieldError::duplicate(path.child("claim"), claim.into()));
                    }
                    rules.required.push((rule.claim.clone(), rule.required.clone()));
                }
                ("", text) => {
                    if !rule.required.is_empty() {
                        let why = "may not be specified when expression is set";
                        self.invalid(path.child("requiredValue"), &rule.required, why);
                    }
                    let path = path.child("expression");
                    if !expressions.insert(text) {
                        self.errors.push(FieldError::duplicate(path, text.into()));
                        continue;
                    }
                    let expression = self.expression(text, Variable::Claims, ResultType::Bool, path);
                    let condition = |expression| Condition { expression, message: rule.message.clone() };
                    rules.claim_conditions.extend(expression.map(condition));
                }
                (claim, _) => self.invalid(path, claim, "claim and expression can't both be set"),
            }
        }
    }

    fn user_rules(&mut self, list: &[UserRule], path: &Path, rules: &mut Rules) {
        let mut seen = BTreeSet::new();
        for (at, rule) in list.iter().enumerate() {
            let (text, path) = (rule.expression.as_str(), path.index(at).child("expression"));
            if text.is_empty() {
                self.required(path, "");
            } else if !seen.insert(text) {
                self.errors.push(FieldError::duplicate(path, text.into()));
            } else {
                let expression = self.expression(text, Variable::User, ResultType::Bool, path);
                let condition = |expression| Condition { expression, message: rule.message.clone() };
                rules.user_conditions.extend(expression.map(condition));
            }
        }
    }

    /// Compiles a mapping; none if it is empty or invalid.
    fn mapping(&mut self, mapping: &Mapping, path: &Path) -> Option<ClaimSource> {
        match (mapping.claim.as_str(), mapping.expression.as_str()) {
            ("", "") => None,
            (claim, "") => {
                let (name, prefix) = (claim.to_owned(), mapping.prefix.clone().unwrap_or_default());
                Some(ClaimSource::Claim { name, prefix })
            }
            ("", text) => {
                let path = path.child("expression");
                self.expression(text, Variable::Claims, ResultType::Any, path).map(ClaimSource::Expression)
            }
            _ => {
                self.invalid(path.clone(), "", "claim and expression can't both be set");
                None
            }
        }
    }

    fn mappings(&mut self, mappings: &ClaimMappings, path: &Path, rules: &mut Rules) {
        for (field, mapping) in [("username", &mappings.username), ("groups", &mappings.groups)] {
            let path = path.child(field).child("prefix");
            match &mapping.prefix {
                None if !mapping.claim.is_empty() && mapping.expression.is_empty() => self.required(
                    path,
                    "prefix is required when claim is set. It can be set to an empty string to disable prefixing",
                ),
                Some(prefix) if mapping.claim.is_empty() && !mapping.expression.is_empty() => {
                    self.invalid(path, prefix, "may not be specified when expression is set");
                }
                _ => {}
            }
        }
        if mappings.username.claim.is_empty() && mappings.username.expression.is_empty() {
            self.required(path.child("username"), "claim or expression is required");
        }
        rules.username = self.mapping(&mappings.username, &path.child("username"));
        rules.groups = self.mapping(&mappings.groups, &path.child("groups"));
        rules.uid = self.mapping(&mappings.uid, &path.child("uid"));
        let mut seen = BTreeSet::new();
        for (at, (key, text)) in mappings.extra.iter().enumerate() {
            let path = path.child("extra").index(at);
            self.extra_key(key, &path.child("key"));
            if !seen.insert(key) {
                self.errors.push(FieldError::duplicate(path.child("key"), key.as_str().into()));
            } else if text.is_empty() {
                self.required(path.child("valueExpression"), "");
            } else {
                let path = path.child("valueExpression");
                let expression = self.expression(text, Variable::Claims, ResultType::Any, path);
                rules.extra.extend(expression.map(|expression| (key.clone(), expression)));
            }
        }
    }

    fn extra_key(&mut self, key: &str, path: &Path) {
        if key.is_empty() {
            return self.required(path.clone(), "");
        }
        let domain = key.split_once('/').filter(|(_, rest)| !rest.is_empty()).map(|(domain, _)| domain);
        let Some(domain) = domain.filter(|domain| names::dns1123_subdomain(domain, false).is_empty()) else {
            let why = "must be a domain-prefixed path (such as \"acme.io/foo\")";
            return self.invalid(path.clone(), key, why);
        };
        if key.chars().any(char::is_uppercase) {
            self.invalid(path.clone(), key, "must be lowercase");
        }
        let reserved = ["kubernetes.io", "k8s.io"];
        if reserved
            .iter()
            .any(|own| domain.strip_suffix(*own).is_some_and(|rest| rest.is_empty() || rest.ends_with('.')))
        {
            let why = "k8s.io, kubernetes.io and their subdomains are reserved for Kubernetes use";
            self.invalid(path.clone(), key, why);
        }
    }

    /// A user name from an e-mail address needs a check that the address is verified.
    fn email(&mut self, it: &JwtAuthenticator, path: &Path) {
        let username = &it.mappings.username.expression;
        let extra = it.mappings.extra.iter().map(|(_, text)| text);
        let rules = it.claim_rules.iter().map(|rule| &rule.expression);
        let mut all = std::iter::once(username).chain(extra).chain(rules);
        if selects(username, "claims", "email") && !all.any(|text| selects(text, "claims", "email_verified"))
        {
            let why = "claims.email_verified must be used in claimMappings.username.expression or \
                       claimMappings.extra[*].valueExpression or claimValidationRules[*].expression when claims.email is \
                       used in claimMappings.username.expression";
            self.invalid(path.child("username").child("expression"), username, why);
        }
    }
}

/// Whether a CEL expression selects a field of a variable: `variable.field` or `variable.?field`.
fn selects(expression: &str, variable: &str, field: &str) -> bool {
    let words = words(expression);
    let at = |index: usize| words.get(index).copied().unwrap_or_default();
    (0..words.len()).any(|index| {
        let before = index.checked_sub(1).map_or("", at);
        let selected = if at(index + 2) == "?" { at(index + 3) } else { at(index + 2) };
        at(index) == variable && before != "." && at(index + 1) == "." && selected == field
    })
}

/// The identifiers and signs of a CEL expression, without texts and comments.
fn words(expression: &str) -> Vec<&str> {
    let (mut words, mut rest) = (Vec::new(), expression);
    while let Some(first) = rest.chars().next() {
        let is_word = |c: char| c.is_alphanumeric() || c == '_';
        let length = match first {
            '"' | '\'' => {
                let mut escaped = false;
                let end = rest.char_indices().skip(1).find(|(_, c)| {
                    let ends = *c == first && !escaped;
                    escaped = *c == '\\' && !escaped;
                    ends
                });
                end.map_or(rest.len(), |(at, _)| at + 1)
            }
            _ if rest.starts_with("//") => rest.find('\n').unwrap_or(rest.len()),
            _ if is_word(first) => rest.find(|c| !is_word(c)).unwrap_or(rest.len()),
            _ => first.len_utf8(),
        };
        let (word, tail) = rest.split_at(length);
        if !first.is_whitespace() && !matches!(first, '"' | '\'') && !word.starts_with("//") {
            words.push(word);
        }
        rest = tail;
    }
    words
}

#[cfg(test)]
mod tests {
    use super::selects;

    #[test]
    fn selected_claims_are_found_outside_of_texts() {
        for (text, wanted) in [
            ("claims.email", true),
            ("'x' + claims . ?email.orValue('')", true),
            ("has(claims.email) ? claims.sub : ''", true),
            ("claims.email_verified", false),
            ("user.claims.email", false),
            ("'claims.email' + claims.sub", false),
            ("'it\\'s claims.email'", false),
            ("claims.sub // claims.email", false),
            ("claims['email']", false),
            ("'ö", false),
            ("claims.", false),
        ] {
            assert_eq!(selects(text, "claims", "email"), wanted, "{text}");
        }
    }
}
