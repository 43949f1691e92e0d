use super::*;
use std::time::Duration;

const TEXT: &str = r#"
apiVersion: v1
kind: Config
current-context: c
contexts: [{name: c, context: {cluster: k, user: u}}]
clusters:
- name: k
  cluster: {server: "https://127.0.0.1:6443", certificate-authority-data: aGk=}
users: [{name: u, user: {token: secret}}]
"#;

/// The configuration in a text, with paths below a directory.
fn parse_at(text: &str, dir: &Path) -> Result<Config, ConfigError> {
    File::parse(text, &dir.join("config"))?.configuration(&Overrides::default())
}

/// The configuration in [`TEXT`] with other options.
fn override_with(overrides: Overrides) -> Result<Config, ConfigError> {
    File::parse(TEXT, Path::new("/nonexistent/config"))?.configuration(&overrides)
}

fn some(text: &str) -> Option<String> {
    Some(text.to_owned())
}

fn parse(text: &str) -> Result<Config, ConfigError> {
    parse_at(text, Path::new("/nonexistent"))
}

/// The configuration of a user with these fields.
fn with_user(fields: &str) -> Result<Config, ConfigError> {
    parse(&TEXT.replace("token: secret", fields))
}

/// The configuration of a cluster that has other fields than its CA.
fn with_cluster(fields: &str) -> Result<Config, ConfigError> {
    parse(&TEXT.replace("certificate-authority-data: aGk=", fields))
}

#[test]
fn the_current_context_is_used() {
    let config = parse(TEXT).unwrap();
    assert_eq!(config.server, "https://127.0.0.1:6443");
    assert_eq!(config.certificate_authority, b"hi");
    assert_eq!(config.credentials, Credentials::Token("secret".into()));
}

#[test]
fn namespace_is_that_of_the_current_context() {
    for (context, expected) in [("user: u", "default"), ("user: u, namespace: shop", "shop")] {
        assert_eq!(parse(&TEXT.replacen("user: u", context, 1)).unwrap().namespace, expected);
    }
}

#[test]
fn a_token_may_be_in_a_file() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("token"), "fresh\n").unwrap();
    let text = TEXT.replace("token: secret", "token: secret, tokenFile: token");
    let config = parse_at(&text, dir.path()).unwrap();
    assert_eq!(config.credentials, Credentials::Token("fresh".into()));
    assert_eq!(parse(&text).unwrap().credentials, Credentials::Token("secret".into()), "a missing file");
    assert!(with_user("tokenFile: token").unwrap_err().to_string().contains("/nonexistent/token"));
}

#[test]
fn errors_name_the_missing_part() {
    let missing = TEXT.replace("current-context: c", "current-context: other");
    let error = parse(&missing).unwrap_err().to_string();
    assert_eq!(
        error,
        "invalid kubeconfig: current-context \"other\" is not defined in the file, which has \"c\""
    );
    let broken = TEXT.replace("aGk=", "@@");
    assert!(parse(&broken).is_err());
    assert!(matches!(parse("{"), Err(ConfigError::Parse(..))));
    let none = parse(&TEXT.replace("current-context: c", "current-context: \"\"")).unwrap_err();
    assert!(none.to_string().contains("use-context"), "{none}");
}

#[test]
fn the_first_of_several_files_that_defines_something_decides() {
    let (first, second) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let [a, b] = [&first, &second].map(|dir| dir.path().join("config"));
    let users = "clusters: null\ncontexts: []\nusers: [{name: u, user: {tokenFile: token}}]\n";
    // As an editor on Windows writes it.
    let utf16: Vec<u8> = format!("\u{feff}{users}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    std::fs::write(&a, utf16).unwrap();
    std::fs::write(first.path().join("token"), "mine").unwrap();
    std::fs::write(&b, TEXT).unwrap();
    let missing = first.path().join("none");
    let config = Config::from_files(&[missing.clone(), a.clone(), b.clone()]).unwrap();
    assert_eq!(config.server, "https://127.0.0.1:6443");
    assert_eq!(config.credentials, Credentials::Token("mine".into()), "beside its own file");
    assert_eq!(Config::from_files(&[b, a]).unwrap().credentials, Credentials::Token("secret".into()));
    let error = Config::from_files(&[missing.clone(), first.path().join("neither")]).unwrap_err();
    assert!(matches!(error, ConfigError::Read(path, _) if path == missing));
}

#[test]
fn servers_are_trusted_as_the_cluster_says() {
    let trust = |fields| with_cluster(fields).map(|config| config.connection.trust);
    assert_eq!(trust("certificate-authority-data: \"aG\\n  k=\"").unwrap(), Trust::Authority, "in two lines");
    assert_eq!(trust("certificate-authority: \"\"").unwrap(), Trust::System);
    assert_eq!(trust("insecure-skip-tls-verify: true").unwrap(), Trust::Anything);
    let both = trust("certificate-authority-data: aGk=, insecure-skip-tls-verify: true").unwrap_err();
    assert!(both.to_string().contains("contradicts"), "{both}");
    let config = with_cluster("tls-server-name: api.example, proxy-url: \"socks5://127.0.0.1\"").unwrap();
    assert_eq!(config.connection.name, Some(ServerName::try_from("api.example").unwrap()));
    assert_eq!(config.connection.proxy, Some(Proxy::parse("socks5://127.0.0.1:1080").unwrap()));
}

#[test]
fn secrets_are_not_sent_in_clear_text() {
    let proxy = parse(&TEXT.replace("https://127.0.0.1:6443", "http://127.0.0.1:8001")).unwrap();
    assert_eq!(proxy.credentials, Credentials::Anonymous);
    let proxy = parse(&TEXT.replace("https://127.0.0.1:6443", "HTTP://127.0.0.1:8001")).unwrap();
    assert_eq!(proxy.credentials, Credentials::Anonymous);
    assert_eq!(parse(&TEXT.replace("https://", "")).unwrap().server, "https://127.0.0.1:6443");
}

#[test]
fn errors_and_logs_show_no_secrets() {
    for broken in ["token: [secret]", "exec: secret", "token: secret]"] {
        let error = with_user(broken).unwrap_err();
        assert!(matches!(error, ConfigError::Parse(..)), "{broken}: {error}");
        let text = error.to_string();
        assert!(text.contains(" line ") && !text.contains("secret"), "{broken}: {text}");
    }
    let exec = "exec: {apiVersion: client.authentication.k8s.io/v1, interactiveMode: Never, command: a, \
                env: [{name: A, value: secret}]}";
    for user in [
        "token: secret",
        "username: a, password: secret",
        "client-certificate-data: aGk=, client-key-data: aGk=, token: secret",
        exec,
    ] {
        let text = format!("{:?}", with_user(user).unwrap());
        assert!(text.contains("https://127.0.0.1:6443") && !text.contains("secret"), "{text}");
    }
}

#[test]
fn users_may_log_in_by_password_or_plugin() {
    let password = Credentials::Password { user: "a".to_owned(), password: "b".to_owned() };
    assert_eq!(with_user("username: a, password: b").unwrap().credentials, password);
    let exec = |more: &str| {
        let exec =
            "apiVersion: client.authentication.k8s.io/v1beta1, command: ./login, args: null, env: null";
        with_user(&format!("exec: {{{exec}{more}}}"))
    };
    assert!(matches!(exec("").unwrap().credentials, Credentials::Plugin(_)));
    assert_eq!(exec("").unwrap(), exec("").unwrap(), "the same plugin is no change");
    assert!(exec(", interactiveMode: Sometimes").unwrap_err().to_string().contains("/nonexistent/./login"));
    let both = with_user("token: secret, exec: {command: login}").unwrap();
    assert_eq!(both.credentials, Credentials::Token("secret".into()));
}

#[test]
fn plugins_may_get_to_know_the_cluster() {
    let extension = "extensions: [{name: client.authentication.k8s.io/exec, extension: {audience: a}}]";
    let text = TEXT.replace("aGk=", &format!("aGk=, tls-server-name: b, {extension}"));
    let (_, info) =
        File::parse(&text, Path::new("config")).unwrap().clusters.remove(0).body.configuration().unwrap();
    assert_eq!(
        info,
        serde_json::json!({"server": "https://127.0.0.1:6443", "certificate-authority-data": "aGk=",
                           "tls-server-name": "b", "config": {"audience": "a"}})
    );
    for (provide, knows) in [("true", true), ("false", false)] {
        let exec = format!(
            "exec: {{apiVersion: client.authentication.k8s.io/v1beta1, command: a, provideClusterInfo: {provide}}}"
        );
        let config = parse(&text.replace("token: secret", &exec)).unwrap();
        assert_eq!(format!("{:?}", config.credentials).contains("audience"), knows);
    }
}

#[test]
fn requests_may_be_those_of_another_user() {
    let config = with_user("token: a, as: ann, as-groups: [x, y], as-user-extra: {a/b: [c]}").unwrap();
    let headers: Vec<(&str, &[u8])> =
        config.impersonation.iter().map(|(name, value)| (name.as_str(), value.as_bytes())).collect();
    assert_eq!(
        headers,
        [
            ("impersonate-user", &b"ann"[..]),
            ("impersonate-group", b"x"),
            ("impersonate-group", b"y"),
            ("impersonate-extra-a%2fb", b"c"),
        ]
    );
    assert!(with_user("token: a, as-groups: [x]").unwrap_err().to_string().contains("need `as`"));
    let nobody = with_user("token: a, as: '', as-uid: '', as-groups: []").unwrap();
    assert!(nobody.impersonation.is_empty(), "{:?}", nobody.impersonation);
}

#[test]
fn what_is_not_supported_is_refused() {
    let provider = with_user("auth-provider: {name: oidc}").unwrap_err().to_string();
    assert!(provider.contains("auth-provider \"oidc\"") && provider.contains("exec"), "{provider}");
    for url in ["https://proxy:3128", "proxy:3128", "ftp://proxy"] {
        let error = with_cluster(&format!("proxy-url: \"{url}\"")).unwrap_err().to_string();
        assert!(error.contains("begins with http:// or socks5://"), "{url}: {error}");
    }
    assert!(with_cluster("tls-server-name: a b").unwrap_err().to_string().contains("tls-server-name"));
}

#[test]
fn options_take_precedence_over_the_file() {
    let plain = override_with(Overrides { context: some(""), server: some(""), ..Overrides::default() });
    assert_eq!(plain.unwrap(), parse(TEXT).unwrap(), "empty options");
    let config = override_with(Overrides {
        namespace: some("shop"),
        token: some("mine"),
        as_user: some("ann"),
        as_groups: vec!["x".to_owned()],
        request_timeout: Some(Duration::from_secs(5)),
        ..Overrides::default()
    });
    let config = config.unwrap();
    assert_eq!((config.namespace.as_str(), config.timeout), ("shop", Duration::from_secs(5)));
    assert_eq!(config.credentials, Credentials::Token("mine".into()));
    assert_eq!(config.impersonation["impersonate-user"], "ann");
    assert_eq!(config.impersonation["impersonate-group"], "x");
    let (context, cluster, user) = (some("x"), some("y"), some("z"));
    for (overrides, why) in [
        (
            Overrides { context, ..Overrides::default() },
            "context \"x\" is not defined in the file, which has \"c\"",
        ),
        (
            Overrides { cluster, ..Overrides::default() },
            "cluster \"y\" is not defined in the file, which has \"k\"",
        ),
        (
            Overrides { user, ..Overrides::default() },
            "user \"z\" is not defined in the file, which has \"u\"",
        ),
    ] {
        let error = override_with(overrides).unwrap_err().to_string();
        assert!(error.ends_with(why), "{error}");
    }
}

#[test]
fn another_server_is_not_expected_to_have_the_name_of_the_first() {
    let text = TEXT.replace("aGk=", "aGk=, tls-server-name: api.example");
    let connection = |overrides| {
        let file = File::parse(&text, Path::new("config")).unwrap();
        file.configuration(&overrides).unwrap().connection
    };
    assert!(connection(Overrides::default()).name.is_some());
    let server = some("https://192.0.2.1");
    let other = connection(Overrides { server: server.clone(), ..Overrides::default() });
    assert_eq!((other.name, other.trust), (None, Trust::Authority));
    let named = connection(Overrides { server, tls_server_name: some("b.example"), ..Overrides::default() });
    assert_eq!(named.name, Some(ServerName::try_from("b.example").unwrap()));
    let insecure = connection(Overrides { insecure_skip_tls_verify: true, ..Overrides::default() });
    assert_eq!(insecure.trust, Trust::Anything, "the CA of the file does not contradict");
}

#[test]
fn who_names_a_server_needs_no_kubeconfig() {
    let overrides = Overrides { server: some("https://a"), token: some("t"), ..Overrides::default() };
    let config = Config::with_overrides(&[], overrides).unwrap();
    assert_eq!((config.server.as_str(), &config.credentials), ("https://a", &Credentials::Token("t".into())));
    let none = Config::with_overrides(&[], Overrides::default()).unwrap_err();
    assert_eq!(none.to_string(), "invalid kubeconfig: there is no context");
}

#[test]
fn a_command_keeps_the_context_that_it_has_begun_with() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("config");
    let with = |current: &str| {
        let contexts = "contexts: [{name: d, context: {cluster: k, user: u, namespace: other}},";
        let text = TEXT.replace("contexts: [", contexts);
        std::fs::write(&path, text.replace("current-context: c", &format!("current-context: {current}")))
            .unwrap();
    };
    with("c");
    let files = [path.clone()];
    let command = Config::with_overrides(&files, Overrides::default()).unwrap();
    let agent = Config::from_files(&files).unwrap();
    with("d");
    assert_eq!(command.reread().unwrap(), command);
    assert_eq!(agent.reread().unwrap().namespace, "other");
}
