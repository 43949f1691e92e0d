//! Reads request bodies.

use bytes::Bytes;
use http::HeaderMap;
use http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use http_body_util::{BodyExt, LengthLimitError, Limited};
use serde::de::IgnoredAny;
use serde_json::Value;
use skep_api::patch::PatchType;
use skep_api::protobuf::{self, ProtobufError};
use skep_api::schema::FieldValidation;
use skep_object::budget::TooManyValues;
use skep_object::decode::{Format, decode, in_order_sent};
use skep_object::{FieldError, GroupVersionKind, Status, json};
use skep_registry::bodies;
use skep_registry::hooks::Body;
use skep_registry::registry::{large, meta};

const ACCEPTED: [&str; 3] = ["application/json", "application/yaml", protobuf::MEDIA_TYPE];

/// Reads a whole body of at most `limit` bytes; 413 if it is larger.
pub(crate) async fn read(headers: &HeaderMap, body: Body, limit: usize) -> Result<Bytes, Status> {
    let too_large = || Status::too_large(format!("Request entity too large: limit is {limit}"));
    let announced =
        headers.get(CONTENT_LENGTH).and_then(|v| v.to_str().ok()).and_then(|v| v.parse::<u64>().ok());
    if announced.is_some_and(|length| length > limit as u64) {
        return Err(too_large());
    }
    match Limited::new(body, limit).collect().await {
        Ok(collected) => Ok(collected.to_bytes()),
        Err(why) if why.is::<LengthLimitError>() => Err(too_large()),
        Err(why) => Err(Status::bad_request(format!("the body could not be read: {why}"))),
    }
}

/// The size that a body counts as for [`large`] work: the largest if aliases or copies can expand it.
pub(crate) fn work_size(headers: &HeaderMap, bytes: &[u8]) -> usize {
    let has = |part: &[u8]| bytes.windows(part.len()).any(|window| window == part);
    let expands = match media_type(headers).as_str() {
        _ if bytes.len() >= large::LARGEST => false,
        "application/yaml" | PatchType::APPLY => {
            bytes.contains(&b'*')
                && bytes.contains(&b'&')
                && serde_json::from_slice::<IgnoredAny>(bytes).is_err()
        }
        // Any of the letters may be escaped.
        other => {
            PatchType::parse(other) == Some(PatchType::Json)
                && [&b"\"copy\""[..], b"\\u006", b"\\u007"].into_iter().any(has)
        }
    };
    if expands { large::LARGEST } else { bytes.len() }
}

/// Converts a body to JSON if it is protobuf; 415 for kinds without a protobuf encoding, such as custom resources.
pub(crate) fn textual(gvk: &GroupVersionKind, headers: &HeaderMap, bytes: Bytes) -> Result<Bytes, Status> {
    if bytes.is_empty() || media_type(headers) != protobuf::MEDIA_TYPE {
        return Ok(bytes);
    }
    match protobuf::decode_as(&bytes, &gvk.api_version(), &gvk.kind) {
        Err(ProtobufError::TooLarge) => Err(TooManyValues.into()),
        Ok(decoded) => Ok(decoded.value.to_string().into()),
        Err(ProtobufError::UnknownKind { .. }) => Err(Status::unsupported_media_type(&ACCEPTED[..2])),
        Err(why) => Err(Status::bad_request(format!("the body could not be read: {why}"))),
    }
}

/// The media type of a body without parameters, in lower case; JSON by default.
pub(crate) fn media_type(headers: &HeaderMap) -> String {
    let text = headers.get(CONTENT_TYPE).and_then(|v| v.to_str().ok()).unwrap_or_default();
    let plain = text.split(';').next().unwrap_or_default().trim().to_lowercase();
    if plain.is_empty() { ACCEPTED[0].into() } else { plain }
}

/// The format of a body that [`textual`] returned; 415 if it was not JSON, YAML or protobuf.
pub(crate) fn format(headers: &HeaderMap) -> Result<Format, Status> {
    match media_type(headers).as_str() {
        "application/json" | protobuf::MEDIA_TYPE => Ok(Format::Json),
        "application/yaml" => Ok(Format::Yaml),
        _ => Err(Status::unsupported_media_type(&ACCEPTED)),
    }
}

/// Decodes an object, checks its kind, and validates and prunes it with `check`, which gets the paths of duplicate keys. Also
/// returns warnings.
pub(crate) fn object(
    (gvk, is_custom): (&GroupVersionKind, bool),
    bytes: &[u8],
    format: Format,
    validation: FieldValidation,
    check: impl Fn(&mut Value, &[String], FieldValidation) -> Result<Vec<String>, Status>,
) -> Result<(Value, Vec<String>), Status> {
    let decoded = decode(bytes, format).map_err(|e| e.to_status(gvk))?;
    let mut value = decoded.value;
    bodies::update_version(gvk, &mut value);
    if is_custom {
        check_custom_kind(gvk, &value)?;
    }
    meta::check_kind(&mut value, gvk)?;
    if is_custom || format == Format::Yaml || validation == FieldValidation::Ignore {
        let warnings = check(&mut value, &decoded.duplicates, validation)?;
        return Ok((value, warnings));
    }
    let mut warnings = check(&mut value, &decoded.duplicates, FieldValidation::Warn)?;
    if warnings.len() > 1 {
        warnings = in_order_sent(bytes, warnings);
    }
    if validation == FieldValidation::Strict && !warnings.is_empty() {
        // The tree is pruned by now, so the refusal has just these messages.
        check(&mut value, &warnings, validation)?;
    }
    Ok((value, warnings))
}

/// 422 for a custom resource with the right version and another kind, which upstream decodes and then finds invalid.
fn check_custom_kind(gvk: &GroupVersionKind, value: &Value) -> Result<(), Status> {
    let field = |path: &str| json::text(value, path);
    let kind = field("/kind");
    if kind.is_empty() || kind == gvk.kind || field("/apiVersion") != gvk.api_version() {
        return Ok(());
    }
    let given = GroupVersionKind { kind: kind.to_owned().into(), ..gvk.clone() };
    let error = FieldError::invalid("kind", kind.into(), format!("must be {}", gvk.kind));
    Err(Status::invalid(&given, field("/metadata/name"), &[error]))
}
