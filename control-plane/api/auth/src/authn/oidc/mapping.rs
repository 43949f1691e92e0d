//! Checks the claims of a token and maps them to a user. Error messages are upstream's. Pure: no clock or I/O.

use jiff::Timestamp;
use serde_json::{Value, json};
use skep_api::expressions::identity::IdentityExpression;
use skep_object::well_known::CREDENTIAL_ID;
use skep_registry::request::UserInfo;

/// Clock skew allowed for the start of the validity, in seconds.
const LEEWAY: i64 = 60;

/// A compiled expression with its text.
pub(super) struct Expression {
    /// The text.
    pub(super) text: String,
    /// The compiled form.
    pub(super) program: Box<dyn IdentityExpression>,
}

impl Expression {
    fn evaluate(&self, value: &Value) -> Result<Value, String> {
        let evaluated = self.program.evaluate(value);
        evaluated.map_err(|why| format!("expression '{}' resulted in error: {why}", self.text))
    }
}

/// Where a part of the user comes from.
pub(super) enum ClaimSource {
    /// A claim, with a prefix for its values.
    Claim {
        /// The claim.
        name: String,
        /// The prefix.
        prefix: String,
    },
    /// An expression.
    Expression(Expression),
}

/// An expression that must hold.
pub(super) struct Condition {
    /// The expression.
    pub(super) expression: Expression,
    /// What is wrong if it is false.
    pub(super) message: String,
}

/// What the tokens of an issuer mean.
#[derive(Default)]
pub(super) struct Rules {
    /// A token must be for one of these.
    pub(super) audiences: Vec<String>,
    /// The user name.
    pub(super) username: Option<ClaimSource>,
    /// The groups.
    pub(super) groups: Option<ClaimSource>,
    /// The unique id.
    pub(super) uid: Option<ClaimSource>,
    /// Extra fields.
    pub(super) extra: Vec<(String, Expression)>,
    /// Claims with the values that they must have.
    pub(super) required: Vec<(String, String)>,
    /// Conditions on claims.
    pub(super) claim_conditions: Vec<Condition>,
    /// Conditions on the user.
    pub(super) user_conditions: Vec<Condition>,
}

/// Checks audience and time of a token with a valid signature.
pub(super) fn check(claims: &Value, audiences: &[String], now: Timestamp) -> Result<(), String> {
    let token: Vec<&str> = match claims.get("aud") {
        Some(Value::String(one)) => vec![one.as_str()],
        Some(Value::Array(several)) => several.iter().filter_map(Value::as_str).collect(),
        _ => Vec::new(),
    };
    if !token.iter().any(|audience| audiences.iter().any(|own| own == audience)) {
        return Err(format!("oidc: expected audience in {audiences:?} got {token:?}"));
    }
    // Times may have fractions.
    let time = |name: &str| claims.get(name).and_then(Value::as_f64).map(|seconds| seconds as i64);
    let expires = time("exp").unwrap_or_default();
    if expires < now.as_second() {
        let expires = Timestamp::from_second(expires).unwrap_or_default();
        return Err(format!("oidc: token is expired (Token Expiry: {expires})"));
    }
    match time("nbf") {
        Some(start) if now.as_second() + LEEWAY < start => {
            let start = Timestamp::from_second(start).unwrap_or(Timestamp::MAX);
            Err(format!("oidc: current time {now} before the nbf (not before) time: {start}"))
        }
        _ => Ok(()),
    }
}

/// The user that valid claims describe, without the group of all authenticated users.
pub(super) fn user(rules: &Rules, claims: &Value) -> Result<UserInfo, String> {
    let user = UserInfo {
        name: username(rules, claims)?,
        groups: groups(rules, claims)?,
        uid: uid(rules, claims)?,
        extra: extra(rules, claims)?.into_iter().collect(),
    };
    for (claim, required) in &rules.required {
        let found = claims.get(claim);
        let found = found.ok_or_else(|| format!("oidc: required claim {claim} not present in ID token"))?;
        let found = found.as_str().ok_or_else(|| format!("oidc: parse claim {claim}: not a string"))?;
        if found != required {
            return Err(format!(
                "oidc: required claim {claim} value does not match. Got = {found}, want = {required}"
            ));
        }
    }
    check_conditions(&rules.claim_conditions, claims)
        .map_err(|why| format!("oidc: error evaluating claim validation expression: {why}"))?;
    if !rules.user_conditions.is_empty() {
        let info =
            json!({"username": user.name, "uid": user.uid, "groups": user.groups, "extra": user.extra});
        check_conditions(&rules.user_conditions, &info)
            .map_err(|why| format!("oidc: error evaluating user info validation rule: {why}"))?;
    }
    Ok(user)
}

fn check_conditions(conditions: &[Condition], value: &Value) -> Result<(), String> {
    for Condition { expression, message } in conditions {
        if expression.evaluate(value)? != Value::Bool(true) {
            return Err(format!("validation expression '{}' failed: {message}", expression.text));
        }
    }
    Ok(())
}

/// The text of a claim.
fn text<'a>(claims: &'a Value, name: &str) -> Result<&'a str, String> {
    match claims.get(name) {
        None => Err("claim not present".to_owned()),
        Some(found) => found.as_str().ok_or_else(|| "the claim is not a string".to_owned()),
    }
}

fn username(rules: &Rules, claims: &Value) -> Result<String, String> {
    match &rules.username {
        None => Err("oidc: no username mapping".to_owned()),
        Some(ClaimSource::Expression(expression)) => {
            let failed = |why: &str| format!("oidc: error evaluating username claim expression: {why}");
            match expression.evaluate(claims).map_err(|why| failed(&why))? {
                Value::String(name) if name.is_empty() => {
                    Err("oidc: empty username via CEL expression is not allowed".to_owned())
                }
                Value::String(name) => Ok(name),
                _ => Err(failed("username claim expression must return a string")),
            }
        }
        Some(ClaimSource::Claim { name, prefix }) => {
            let value =
                text(claims, name).map_err(|why| format!("oidc: parse username claims {name:?}: {why}"))?;
            let verified = claims.get("email_verified").filter(|_| name == "email");
            if verified.is_some_and(|verified| *verified != Value::Bool(true)) {
                return Err("oidc: email not verified".to_owned());
            }
            if value.is_empty() {
                return Err(format!("oidc: the username claim {name:?} is empty"));
            }
            Ok(format!("{prefix}{value}"))
        }
    }
}

fn groups(rules: &Rules, claims: &Value) -> Result<Vec<String>, String> {
    match &rules.groups {
        None => Ok(Vec::new()),
        Some(ClaimSource::Expression(expression)) => {
            let groups = expression.evaluate(claims).and_then(texts);
            groups.map_err(|why| format!("oidc: error evaluating group claim expression: {why}"))
        }
        Some(ClaimSource::Claim { name, prefix }) => {
            let found = match claims.get(name) {
                Some(Value::String(one)) => vec![one.as_str()],
                Some(Value::Array(several)) => several
                    .iter()
                    .map(|group| {
                        group
                            .as_str()
                            .ok_or_else(|| format!("oidc: parse groups claim {name:?}: not a string"))
                    })
                    .collect::<Result<Vec<&str>, String>>()?,
                Some(Value::Null) => Vec::new(),
                Some(_) => {
                    return Err(format!(
                        "oidc: parse groups claim {name:?}: neither a string nor a list of strings"
                    ));
                }
                None => Vec::new(),
            };
            Ok(found.into_iter().map(|group| format!("{prefix}{group}")).collect())
        }
    }
}

fn uid(rules: &Rules, claims: &Value) -> Result<String, String> {
    match &rules.uid {
        None => Ok(String::new()),
        Some(ClaimSource::Claim { name, .. }) => {
            let uid = text(claims, name).map(str::to_owned);
            uid.map_err(|why| format!("oidc: parse uid claim {name:?}: {why}"))
        }
        Some(ClaimSource::Expression(expression)) => {
            let failed = |why: &str| format!("oidc: error evaluating uid claim expression: {why}");
            match expression.evaluate(claims).map_err(|why| failed(&why))? {
                Value::String(uid) => Ok(uid),
                _ => Err(failed("uid claim expression must return a string")),
            }
        }
    }
}

fn extra(rules: &Rules, claims: &Value) -> Result<Vec<(String, Vec<String>)>, String> {
    let mut extra = Vec::new();
    if let Ok(id) = text(claims, "jti")
        && !id.is_empty()
    {
        extra.push((CREDENTIAL_ID.to_owned(), vec![format!("JTI={id}")]));
    }
    for (key, expression) in &rules.extra {
        let values = expression.evaluate(claims)?;
        let values = texts(values).map_err(|why| {
            format!("oidc: error evaluating extra claim expression: {}: {why}", expression.text)
        })?;
        if !values.is_empty() {
            extra.push((key.clone(), values));
        }
    }
    Ok(extra)
}

/// The texts of a result that is a string or a list of strings, without empty ones.
fn texts(value: Value) -> Result<Vec<String>, String> {
    let text = |value| match value {
        Value::String(text) => Ok(text),
        _ => Err("expression must return a string or a list of strings".to_owned()),
    };
    let mut texts = match value {
        Value::Null => Vec::new(),
        Value::Array(items) => items.into_iter().map(text).collect::<Result<Vec<String>, String>>()?,
        one => vec![text(one)?],
    };
    texts.retain(|text| !text.is_empty());
    Ok(texts)
}
