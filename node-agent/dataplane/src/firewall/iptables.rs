//! Parses the output of `iptables-save`.

use super::Rules;
use super::rule::{Chain, Field, Rule, Value, Verdict, condition, hook, network, word};

impl Rules {
    /// Adds the rules of `iptables-save`.
    pub(super) fn add_iptables(&mut self, text: &str) {
        // `nft` shows the same rules, but not the matches of iptables' own modules.
        if text.contains("*filter") {
            self.chains.retain(|(table, _), _| table != "ip filter");
        }
        self.add_table(text, "filter (iptables)");
    }

    /// Adds the table `filter` of such a text with another name.
    pub(super) fn add_table(&mut self, text: &str, table: &str) {
        let lines = text.lines().skip_while(|line| *line != "*filter").take_while(|line| *line != "COMMIT");
        for line in lines {
            if let Some(chain) = line.strip_prefix(':') {
                let mut words = chain.split_whitespace();
                let (name, policy) = (words.next().unwrap_or_default(), words.next());
                let chain = Chain { hook: hook(name), drops: policy == Some("DROP"), rules: Vec::new() };
                self.chains.insert((table.to_owned(), name.to_owned()), chain);
            } else if let Some((name, rule)) = line.strip_prefix("-A ").and_then(|rest| rest.split_once(' '))
                && let Some(rule) = iptables_rule(rule)
                && let Some(chain) = self.chains.get_mut(&(table.to_owned(), name.to_owned()))
            {
                chain.rules.push(rule);
            }
        }
    }
}

/// `80`, `80:90` or `0x4000`.
fn range(text: &str) -> Option<Value> {
    let number = |text: &str| match text.strip_prefix("0x") {
        Some(hex) => u32::from_str_radix(hex, 16).ok(),
        None => text.parse().ok(),
    };
    let (first, last) = text.split_once([':', '-']).unwrap_or((text, text));
    Some(Value::Range(number(first)?, number(last)?))
}

/// Parses a rule after `-A CHAIN`; `None` if it has no verdict.
fn iptables_rule(text: &str) -> Option<Rule> {
    let mut conditions = Vec::new();
    let (mut verdict, mut negated) = (None, false);
    let mut words = text.split_whitespace();
    while let Some(option) = words.next() {
        if option == "!" {
            negated = true;
            continue;
        }
        let (field, read): (Field, fn(&str) -> Option<Value>) = match option {
            "-i" => (Field::Input, |text| Some(Value::Word(text.replace('+', "*")))),
            "-o" => (Field::Output, |text| Some(Value::Word(text.replace('+', "*")))),
            "-s" => (Field::Source, network),
            "-d" => (Field::Destination, network),
            "-p" => (Field::Protocol, |text| Some(word(text))),
            "--dport" | "--dports" => (Field::Port, range),
            "--ctstate" | "--state" => (Field::State, |text| Some(word(&text.to_ascii_lowercase()))),
            "--dst-type" => (Field::DestinationType, |text| Some(word(&text.to_ascii_lowercase()))),
            "--mark" => (Field::Mark, |text| range(text.split('/').next()?)),
            // Names the module of the next options.
            "-m" => {
                words.next();
                continue;
            }
            "--comment" => {
                let first = words.next().unwrap_or_default();
                let mut quoted = first.starts_with('"') && (first.len() == 1 || !first.ends_with('"'));
                while quoted {
                    quoted = words.next().is_some_and(|word| !word.ends_with('"'));
                }
                continue;
            }
            "-j" | "-g" => {
                verdict = match (option, words.next()?) {
                    (_, "ACCEPT") => Some(Verdict::Accept),
                    (_, "DROP" | "REJECT") => Some(Verdict::Drop),
                    (_, "RETURN") => Some(Verdict::Return),
                    // These targets do not end the evaluation.
                    (_, "LOG" | "NFLOG" | "MARK" | "CONNMARK" | "TCPMSS" | "TRACE") => None,
                    ("-g", chain) => Some(Verdict::Goto(chain.to_owned())),
                    (_, chain) => Some(Verdict::Jump(chain.to_owned())),
                };
                // The target's own options follow.
                break;
            }
            _ => {
                conditions.push(condition(Field::Unknown, false, None));
                negated = false;
                continue;
            }
        };
        let values = words.next()?.split(',').map(read).collect();
        conditions.push(condition(field, std::mem::take(&mut negated), values));
    }
    Some(Rule { conditions, verdict: verdict?, text: format!("rule `{text}`") })
}
