use super::*;
use crate::bootstrap_token::Token;
use serde_json::json;
use skep_streams::pin::Pin;
use skep_views::FromTree as _;

#[test]
fn a_node_must_not_be_newer_than_its_server() {
    assert!(compatible("0.4.9", "0.1.0").is_ok());
    assert!(compatible("0.1.0", "0.1.7").is_ok());
    assert!(compatible("0.1.0", "0.2.0").unwrap_err().to_string().contains("upgrade the server first"));
    assert!(compatible("0.5.0", "0.1.0").unwrap_err().to_string().contains("too new"));
    assert!(compatible("1.0.0", "0.9.0").unwrap_err().to_string().contains("too new"));
    assert!(compatible("", "0.1.0").is_err());
}

#[test]
fn only_the_same_machine_can_take_over_the_name_of_a_ready_node() {
    let node = |ready: &str, uuid: &str| {
        let info = json!({"machineID": "m1", "systemUUID": uuid});
        let status = json!({"conditions": [{"type": "Ready", "status": ready}], "nodeInfo": info});
        NodeDetails::from_tree(&json!({"status": status}))
    };
    let machine = |id: &str, uuid: &str| Machine { id: id.to_owned(), uuid: uuid.to_owned() };
    for (id, uuid) in [("m2", "u1"), ("", "u1"), ("m1", "u2")] {
        assert!(is_taken(&node("True", "u1"), &machine(id, uuid)), "{id} {uuid}");
        assert!(!is_taken(&node("Unknown", "u1"), &machine(id, uuid)), "{id} {uuid}");
    }
    for (known, uuid) in [("u1", "u1"), ("u1", ""), ("m1", "u1"), ("", "u1")] {
        assert!(!is_taken(&node("True", known), &machine("m1", uuid)), "{known} {uuid}");
    }
}

#[test]
fn errors_of_tokens_and_hashes_show_the_format() {
    assert!("abcdef.0123456789abcdef".parse::<Token>().is_ok());
    for bad in ["", "abcdef", "ABCDEF.0123456789abcdef", "abcdef.0123"] {
        assert!(bad.parse::<Token>().unwrap_err().contains("skep token create"), "{bad}");
    }
    let hash = format!("sha256:{}", "0a".repeat(32));
    assert_eq!(hash.parse::<Pin>().unwrap().to_string(), hash);
    for bad in ["sha256:", "sha256:zz", "md5:00"] {
        assert!(bad.parse::<Pin>().unwrap_err().contains("64 hexadecimal digits"), "{bad}");
    }
}

#[test]
fn a_signature_is_valid_for_one_token_and_one_text() {
    let token: Token = "abc123.0123456789abcdef".parse().unwrap();
    let key = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, b"0123456789abcdef");
    use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD as URL};
    let header = URL.encode(r#"{"alg":"HS256","kid":"abc123"}"#);
    let tag = ring::hmac::sign(&key, format!("{header}.{}", URL.encode("text")).as_bytes());
    let signature = format!("{header}..{}", URL.encode(tag));
    assert!(token.signed("text", &signature));
    assert!(!token.signed("other", &signature));
    assert!(!"abc123.0123456789abcdee".parse::<Token>().unwrap().signed("text", &signature));
    assert!(!"abc124.0123456789abcdef".parse::<Token>().unwrap().signed("text", &signature));
    assert!(!token.signed("text", ""));
}
