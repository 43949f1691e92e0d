//! `skep token`: bootstrap tokens, as in kubeadm.

use crate::bootstrap_token::Token;
use anstream::{print, println};
use anyhow::{Context, Result, anyhow, bail, ensure};
use base64::{Engine, engine::general_purpose::STANDARD};
use clap::Subcommand;
use http::Method;
use jiff::{SignedDuration, Timestamp};
use ring::rand::{SecureRandom, SystemRandom};
use serde_json::json;
use skep_configuration::settings::value::duration;
use skep_configuration::{Paths, Settings};
use skep_local_node::api::{self, Api};
use skep_local_node::record::Record;
use skep_local_node::{api_address, terminal};
use skep_object::well_known::BOOTSTRAP_TOKEN;
use skep_streams::pin;
use skep_views::Secret;

/// Default lifetime of a token.
const DEFAULT_TTL: SignedDuration = SignedDuration::from_hours(24);
/// Default lifetime of a token for servers, which gives access to the keys of the cluster.
const SERVER_TTL: SignedDuration = SignedDuration::from_hours(2);
const SECRETS: &str = "/api/v1/namespaces/kube-system/secrets";
/// Certificate requests of this group's members are approved automatically.
const GROUP: &str = "system:bootstrappers:kubeadm:default-node-token";
/// Members of this group may read the keys of the cluster.
const SERVERS_GROUP: &str = skep_client::node_keys::SERVER_TOKENS;

/// The commands of `skep token`.
#[derive(Debug, Subcommand)]
pub enum Action {
    /// Create a token and print it
    Create {
        /// Token to create [default: a random token]
        token: Option<Token>,
        /// Print the `skep join` command with the token
        #[arg(long)]
        print_join_command: bool,
        /// Allow machines to join as servers, too. Whoever has such a token controls the cluster
        #[arg(long)]
        server: bool,
        /// Lifetime, such as 30m or 24h; 0 for unlimited [default: 24h, with --server 2h]
        #[arg(long, value_name = "TIME", value_parser = ttl)]
        ttl: Option<SignedDuration>,
        /// Description for `skep token list`
        #[arg(long, value_name = "TEXT")]
        description: Option<String>,
    },
    /// List the tokens
    List,
    /// Delete tokens
    Delete {
        /// Tokens or token IDs
        #[arg(required = true, value_name = "TOKEN")]
        tokens: Vec<String>,
    },
}

fn ttl(text: &str) -> Result<SignedDuration, String> {
    if text == "0" {
        return Ok(SignedDuration::ZERO);
    }
    let parsed = duration(text.trim()).unwrap_or_else(|| text.to_owned()).parse::<SignedDuration>();
    let parsed = parsed.ok().filter(|time| time.is_positive());
    parsed.ok_or_else(|| format!("{text:?} is not a duration such as 30m or 24h"))
}

/// Runs a command.
pub fn run(paths: &Paths, action: &Action) -> Result<()> {
    let api = api::administrator(paths)?;
    match action {
        Action::Create { token, print_join_command, server, ttl, description } => {
            let token = token.clone().map_or_else(random, Ok)?;
            let default_ttl = if *server { SERVER_TTL } else { DEFAULT_TTL };
            create(&api, &token, ttl.unwrap_or(default_ttl), *server, description.as_deref())?;
            if *server {
                warn_of_firewall(paths)?;
            }
            if *print_join_command {
                let end = if *server { " --server" } else { "" };
                println!("{}{end}", join_command(paths, &Record::existing(paths)?, &token)?);
            } else {
                println!("{}", token.bearer());
            }
        }
        Action::List => print!("{}", list(&api)?),
        Action::Delete { tokens } => {
            for token in tokens {
                let id = token.split('.').next().unwrap_or_default();
                match api.call(Method::DELETE, &format!("{SECRETS}/bootstrap-token-{id}"), None) {
                    Ok(_) => println!("token {id} deleted"),
                    Err(refusal) if refusal.code == 404 => println!("token {id} does not exist"),
                    Err(refusal) => return Err(refusal).context(format!("cannot delete token {id}")),
                }
            }
        }
    }
    Ok(())
}

/// Prints what keeps further servers from reaching this machine's one. While that is alone, nothing else looks for it.
fn warn_of_firewall(paths: &Paths) -> Result<()> {
    let settings = Settings::of_machine(paths)?;
    let cluster = Record::existing(paths)?.cluster(&settings)?;
    let found = skep_host_checks::for_further_servers(paths, &settings, &cluster);
    found.iter().for_each(|problem| terminal::report("warning", &problem.message));
    Ok(())
}

/// The command that joins another machine, with a new token.
pub fn new_join_command(paths: &Paths, api: &Api, record: &Record) -> Result<String> {
    let token = random()?;
    create(api, &token, DEFAULT_TTL, false, None)?;
    join_command(paths, record, &token)
}

/// Creates a token for nodes, in place of one with the same ID.
pub fn replace(api: &Api, token: &Token, ttl: SignedDuration) -> Result<()> {
    // If this fails although there is one, so does the creation.
    let _ = api.delete(&format!("{SECRETS}/bootstrap-token-{}", token.parts().0));
    create(api, token, ttl, false, None)
}

fn join_command(paths: &Paths, record: &Record, token: &Token) -> Result<String> {
    let file = paths.node().credentials.join("ca.crt");
    let ca = std::fs::read(&file).with_context(|| format!("cannot read {}", file.display()))?;
    let pins = pin::of_pem(&ca)?;
    ensure!(!pins.is_empty(), "{} has no certificate", file.display());
    // All of them, because a machine gets the keys of the cluster only from a server whose whole CA it knows.
    let pins: String = pins.iter().map(|pin| format!(" --discovery-token-ca-cert-hash {pin}")).collect();
    let url = api_address::url(paths).unwrap_or_else(|| record.server.clone());
    let address = url.trim_start_matches("https://");
    Ok(format!("skep join {address} --token {}{pins}", token.bearer()))
}

fn create(
    api: &Api,
    token: &Token,
    ttl: SignedDuration,
    server: bool,
    description: Option<&str>,
) -> Result<()> {
    let (id, secret) = token.parts();
    let groups = if server { format!("{GROUP},{SERVERS_GROUP}") } else { GROUP.to_owned() };
    let mut data = json!({
        "token-id": id, "token-secret": secret, "auth-extra-groups": groups,
        "usage-bootstrap-authentication": "true", "usage-bootstrap-signing": "true",
    });
    if !ttl.is_zero() {
        let end = Timestamp::now().checked_add(ttl).context("--ttl is too long")?;
        data["expiration"] = Timestamp::from_second(end.as_second())?.to_string().into();
    }
    if let Some(description) = description {
        data["description"] = description.into();
    }
    let object = json!({
        "apiVersion": "v1", "kind": "Secret", "type": BOOTSTRAP_TOKEN,
        "metadata": {"name": format!("bootstrap-token-{id}"), "namespace": "kube-system"}, "stringData": data,
    });
    match api.create(SECRETS, &object) {
        Ok(_) => Ok(()),
        Err(refusal) if refusal.code == 409 => {
            bail!(
                "there is already a token {id}: delete it with `skep token delete {id}`, or choose another one"
            )
        }
        Err(refusal) => Err(refusal).context("the server rejects the token"),
    }
}

fn random() -> Result<Token> {
    format!("{}.{}", letters(6)?, letters(16)?).parse().map_err(|error: String| anyhow!(error))
}

/// Random lowercase letters and digits.
fn letters(length: usize) -> Result<String> {
    const LETTERS: &[u8] = b"abcdefghijklmnopqrstuvwxyz0123456789";
    let mut text = String::new();
    while text.len() < length {
        let mut byte = [0];
        SystemRandom::new().fill(&mut byte).map_err(|_| anyhow!("the kernel provides no random numbers"))?;
        // 252 is a multiple of 36, so that all letters are equally likely.
        if byte[0] < 252 {
            text.push(char::from(LETTERS[usize::from(byte[0]) % LETTERS.len()]));
        }
    }
    Ok(text)
}

fn list(api: &Api) -> Result<String> {
    let answer = api.get(&format!("{SECRETS}?fieldSelector=type%3Dbootstrap.kubernetes.io%2Ftoken"))?;
    ensure!(answer["items"].is_array(), "the server's answer has no items");
    let mut text = format!("{:25}{:24}DESCRIPTION\n", "TOKEN", "EXPIRES");
    for secret in &skep_views::items::<Secret>(&answer) {
        let field = |key: &str| field(secret, key).unwrap_or_default();
        let token = format!("{}.{}", field("token-id"), field("token-secret"));
        let expires =
            Some(field("expiration")).filter(|text| !text.is_empty()).unwrap_or_else(|| "never".to_owned());
        text.push_str(format!("{token:25}{expires:24}{}", field("description")).trim_end());
        text.push('\n');
    }
    Ok(text)
}

fn field(secret: &Secret, key: &str) -> Option<String> {
    String::from_utf8(STANDARD.decode(secret.data.get(key)?).ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ttl_accepts_the_durations_of_kubeadm() {
        assert_eq!(ttl("24h"), Ok(DEFAULT_TTL));
        assert_eq!(ttl("1h30m"), Ok(SignedDuration::from_mins(90)));
        assert_eq!(ttl("2 days"), Ok(SignedDuration::from_hours(48)));
        assert_eq!(ttl("PT30M"), Ok(SignedDuration::from_mins(30)));
        assert_eq!(ttl("0"), Ok(SignedDuration::ZERO));
        for bad in ["", "24", "-1h", "soon"] {
            assert!(ttl(bad).unwrap_err().contains("30m or 24h"), "{bad}");
        }
    }
}
