//! Validation of Windows pods (`validateWindowsSecurityContextOptions` and related functions).

use super::spec::for_each_container;
use serde_json::Value;
use skep_object::FieldError;
use skep_object::names::dns1123_subdomain;
use skep_object::validation::{At, Errors};

/// Maximum size of a group managed service account's credentials in KiB.
const CREDENTIALS_MAX: usize = 64;
/// Maximum length of a user name; a domain must be shorter than `DOMAIN_MAX`.
const USER_MAX: usize = 104;
const DOMAIN_MAX: usize = 256;
/// Maximum length of a NetBIOS domain name.
const NETBIOS_MAX: usize = 15;
const LABEL_MAX: usize = 63;

/// Fields of a pod's security context that Windows pods must not set.
const LINUX_POD_FIELDS: &[&str] = &[
    "appArmorProfile",
    "seLinuxOptions",
    "seccompProfile",
    "fsGroup",
    "fsGroupChangePolicy",
    "runAsUser",
    "runAsGroup",
    "supplementalGroups",
    "supplementalGroupsPolicy",
    "seLinuxChangePolicy",
];
/// Fields of a container's security context that Windows pods must not set.
const LINUX_CONTAINER_FIELDS: &[&str] = &[
    "appArmorProfile",
    "seLinuxOptions",
    "seccompProfile",
    "capabilities",
    "readOnlyRootFilesystem",
    "privileged",
    "allowPrivilegeEscalation",
    "procMount",
    "runAsUser",
    "runAsGroup",
];

/// Validates the Windows options of a pod's or container's security context.
pub(super) fn options(errors: &mut Errors, at: &At<'_, '_>) {
    let (name, credentials) = (at.get("gmsaCredentialSpecName"), at.get("gmsaCredentialSpec"));
    if name.present() {
        errors.text(&name, dns1123_subdomain(name.text(), false));
    }
    if credentials.present() && credentials.text().is_empty() {
        errors.invalid(&credentials, "gmsaCredentialSpec cannot be an empty string");
    } else if credentials.text().len() > CREDENTIALS_MAX << 10 {
        errors.invalid(&credentials, format!("gmsaCredentialSpec size must be under {CREDENTIALS_MAX} KiB"));
    }
    let user = at.get("runAsUserName");
    if user.present() {
        errors.text(&user, user_name(user.text()));
    }
}

/// Validates `USER` or `DOMAIN\USER`.
fn user_name(name: &str) -> Vec<String> {
    let one = |why: &str| vec![format!("runAsUserName {why}")];
    if name.is_empty() {
        return one("cannot be an empty string");
    }
    if name.contains(|c: char| c.is_ascii_control()) {
        return one("cannot contain control characters");
    }
    let (domain, user) = match name.split('\\').collect::<Vec<_>>()[..] {
        [user] => (None, user),
        [domain, user] => (Some(domain), user),
        _ => return one("cannot contain more than one backslash"),
    };
    let mut wrong = Vec::new();
    let mut check = |wrong_if: bool, why: &str| {
        if wrong_if {
            wrong.push(format!("runAsUserName's {why}"));
        }
    };
    if let Some(domain) = domain {
        let long = format!("Domain length must be under {DOMAIN_MAX} characters");
        check(domain.len() >= DOMAIN_MAX, &long);
        let valid = is_netbios(domain) || domain.split('.').all(is_label);
        check(!valid, "Domain doesn't match the NetBios nor the DNS format");
    }
    check(user.is_empty(), "User cannot be empty");
    let long = format!("User length must not be longer than {USER_MAX} characters");
    check(user.len() > USER_MAX, &long);
    let blank = !user.is_empty() && user.chars().all(|c| matches!(c, '.' | ' '));
    check(blank, "User cannot contain only periods or spaces");
    let special = user.contains(|c| "\"/\\:;|=,+*?<>@[]".contains(c));
    check(special, r#"User cannot contain the following characters: "/\:;|=,+*?<>@[]"#);
    wrong
}

fn is_netbios(domain: &str) -> bool {
    let special = |c: char| "\\/:*?\"<>|".contains(c);
    (1..=NETBIOS_MAX).contains(&domain.chars().count())
        && !domain.starts_with('.')
        && !domain.contains(special)
}

/// Whether it is a DNS label, with letters of either case.
fn is_label(label: &str) -> bool {
    (1..=LABEL_MAX).contains(&label.len())
        && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
        && !label.starts_with('-')
        && !label.ends_with('-')
}

/// Validates host process containers: if a pod has one, all its containers must be of this kind, and it must use the host's
/// network.
pub(super) fn host_process(errors: &mut Errors, spec: &At<'_, '_>) {
    let host_process_of = |of: &At<'_, '_>| {
        let context = of.get("securityContext");
        context.get("windowsOptions").get("hostProcess").value().and_then(Value::as_bool)
    };
    let of_pod = host_process_of(spec);
    let (mut all, mut on_host) = (0, 0);
    for_each_container(spec, |container| {
        let own = host_process_of(container);
        if let (Some(pod), Some(own)) = (of_pod, own)
            && pod != own
        {
            let path = container.path().child("securityContext").child("windowsOptions").child("hostProcess");
            let why = format!("pod hostProcess value must be identical if both are specified, was {pod}");
            errors.push(FieldError::invalid(path, own.into(), why));
        }
        all += 1;
        on_host += usize::from(own.or(of_pod) == Some(true));
    });
    if on_host == 0 {
        return;
    }
    if on_host != all {
        let why =
            "If pod contains any hostProcess containers then all containers must be HostProcess containers";
        errors.push(FieldError::invalid(spec.path(), "".into(), why));
    }
    let network = spec.get("hostNetwork");
    if !network.is_true() {
        let why = "hostNetwork must be true if pod contains any hostProcess containers";
        errors.push(FieldError::invalid(network.path(), false.into(), why));
    }
}

/// Rejects Windows options in Linux pods.
pub(super) fn reject_windows_options(errors: &mut Errors, spec: &At<'_, '_>) {
    let mut refuse = |of: &At<'_, '_>| {
        let context = of.get("securityContext");
        let options = context.get("windowsOptions");
        if options.present() {
            errors.forbidden(&options, "windows options cannot be set for a linux pod");
        }
    };
    refuse(spec);
    for_each_container(spec, refuse);
}

/// Rejects fields that Windows pods do not support. Upstream checks fields outside of the security context only if the pod has a
/// security context, which defaulting ensures.
pub(super) fn reject_linux_fields(errors: &mut Errors, spec: &At<'_, '_>) {
    const WHY: &str = "cannot be set for a windows pod";
    let refuse = |errors: &mut Errors, of: &At<'_, '_>, fields: &[&'static str]| {
        for at in fields.iter().map(|field| of.get(field)).filter(At::present) {
            errors.forbidden(&at, WHY);
        }
    };
    let context = spec.get("securityContext");
    refuse(errors, &context, LINUX_POD_FIELDS);
    let sysctls = context.get("sysctls");
    if !sysctls.is_empty() {
        errors.forbidden(&sysctls, WHY);
    }
    refuse(errors, spec, &["hostUsers", "shareProcessNamespace"]);
    for field in ["hostPID", "hostIPC"] {
        let at = spec.get(field);
        if at.is_true() {
            errors.forbidden(&at, WHY);
        }
    }
    for_each_container(spec, |container| {
        refuse(errors, &container.get("securityContext"), LINUX_CONTAINER_FIELDS);
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::messages;
    use serde_json::json;

    #[test]
    fn windows_user_names_are_validated() {
        for good in ["ContainerUser", "NT AUTHORITY\\NETWORK SERVICE", "corp.example\\me", "a b"] {
            assert!(user_name(good).is_empty(), "{good}: {:?}", user_name(good));
        }
        let long = "a".repeat(105);
        for (bad, why) in [
            ("", "runAsUserName cannot be an empty string"),
            ("a\nb", "runAsUserName cannot contain control characters"),
            ("a\\b\\c", "runAsUserName cannot contain more than one backslash"),
            ("a\\", "runAsUserName's User cannot be empty"),
            (long.as_str(), "runAsUserName's User length must not be longer than 104 characters"),
            (". .", "runAsUserName's User cannot contain only periods or spaces"),
            ("a@b", r#"runAsUserName's User cannot contain the following characters: "/\:;|=,+*?<>@[]"#),
            (".a\\b", "runAsUserName's Domain doesn't match the NetBios nor the DNS format"),
        ] {
            assert_eq!(user_name(bad), [why], "{bad}");
        }
    }

    #[test]
    fn host_process_containers_need_the_host_network() {
        let on_host = json!({"windowsOptions": {"hostProcess": true}});
        let mut spec = json!({
            "hostNetwork": true, "securityContext": on_host, "containers": [{"name": "a"}, {"name": "b"}],
        });
        let check = |spec: &Value| {
            let mut errors = Errors::new();
            host_process(&mut errors, &At::root(spec));
            messages(&errors.done())
        };
        assert_eq!(check(&spec), "");
        spec["hostNetwork"] = false.into();
        spec["containers"][0]["securityContext"] = json!({"windowsOptions": {"hostProcess": false}});
        let errors = check(&spec);
        for part in [
            "identical if both are specified, was true",
            "all containers must be",
            "hostNetwork must be true",
        ] {
            assert!(errors.contains(part), "{part}: {errors}");
        }
    }
}
