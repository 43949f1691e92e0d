use super::*;
use hickory_proto::rr::RData;

const POD: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 244, 0, 5));

/// A request of an agent with names in its policies.
fn watch(patterns: &[&str]) -> DomainRequest {
    let patterns = patterns.iter().map(|pattern| Box::<str>::from(*pattern)).collect();
    DomainRequest { watch: DomainWatch { patterns, exempt: BTreeSet::new() }, applied: None }
}

/// The DNS server of an agent that watches `*.example.com`.
fn watched(dir: &Path) -> PolicyDomains {
    let domains = PolicyDomains::open(dir);
    assert!(domains.update(watch(&["*.example.com"])));
    domains
}

/// A client gets an address for a name. Returns the number for which the response has to wait.
fn resolve(domains: &PolicyDomains, client: IpAddr, name: &str) -> Option<u64> {
    let name = Name::from_ascii(name).unwrap();
    let address = RData::from(IpAddr::from([192, 0, 2, 1]));
    let record = Record::from_rdata(name.clone(), 60, address);
    domains.report(client, [&name].into_iter(), &[record])
}

fn names(resolved: &ResolvedDomains) -> Vec<&str> {
    resolved.domains.iter().map(|domain| &*domain.name).collect()
}

#[tokio::test(start_paused = true)]
async fn a_silent_agent_delays_one_response_and_misses_none() {
    let dir = tempfile::tempdir().unwrap();
    let domains = watched(dir.path());
    let number = resolve(&domains, POD, "A.example.com.").unwrap();
    let began = Instant::now();
    domains.wait_for_agent(number).await;
    assert!(began.elapsed() >= LIMIT);
    assert_eq!(resolve(&domains, POD, "b.example.com."), None, "the next one does not wait");
    let resolved = domains.respond(watch(&["*.example.com"])).await;
    assert_eq!(names(&resolved), ["a.example.com", "b.example.com"]);
    assert_eq!(resolved.domains[0].seconds, 59, "of 60, and half a second has passed");
    assert!(resolve(&domains, POD, "c.example.com.").is_some(), "the agent is back");
}

#[tokio::test(start_paused = true)]
async fn what_the_agent_has_applied_is_not_repeated() {
    let dir = tempfile::tempdir().unwrap();
    let domains = watched(dir.path());
    let number = resolve(&domains, POD, "a.example.com.").unwrap();
    let again = domains.respond(watch(&["*.example.com"])).await;
    assert_eq!(again, domains.respond(watch(&["*.example.com"])).await, "it was not confirmed");
    let applied = Some(again.number);
    let began = Instant::now();
    let nothing = domains.respond(DomainRequest { applied, ..watch(&["*.example.com"]) }).await;
    assert_eq!(nothing, ResolvedDomains::default());
    assert!(began.elapsed() >= REQUEST_TIME);
    let began = Instant::now();
    domains.wait_for_agent(number).await;
    assert_eq!(began.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn allowed_addresses_are_reported_again_when_their_record_is_renewed() {
    let dir = tempfile::tempdir().unwrap();
    let domains = watched(dir.path());
    assert!(resolve(&domains, POD, "a.example.com.").is_some());
    let number = domains.respond(watch(&["*.example.com"])).await.number;
    let applied = || DomainRequest { applied: Some(number), ..watch(&["*.example.com"]) };
    domains.update(applied());
    assert_eq!(resolve(&domains, POD, "a.example.com."), None, "the agent has allowed its address");
    assert!(domains.state.lock().unconfirmed().is_none());
    assert!(resolve(&domains, POD, "b.example.com.").is_some(), "not for this name");
    tokio::time::advance(Duration::from_secs(10)).await;
    assert!(resolve(&domains, POD, "a.example.com.").is_some(), "the record is valid for longer");

    let number = domains.respond(applied()).await.number;
    domains.update(DomainRequest { applied: Some(number), ..watch(&["*.example.com"]) });
    assert_eq!(resolve(&domains, POD, "a.example.com."), None);
    domains.update(watch(&["*.example.com"]));
    assert!(resolve(&domains, POD, "a.example.com.").is_some(), "another agent may not know the address");
}

#[tokio::test(start_paused = true)]
async fn record_that_is_renewed_before_the_confirmation_is_reported_again() {
    let dir = tempfile::tempdir().unwrap();
    let domains = watched(dir.path());
    assert!(resolve(&domains, POD, "a.example.com.").is_some());
    let sent = domains.respond(watch(&["*.example.com"])).await.number;
    tokio::time::advance(Duration::from_secs(30)).await;
    assert_eq!(resolve(&domains, POD, "a.example.com."), Some(sent), "the address is the same");
    let applied = DomainRequest { applied: Some(sent), ..watch(&["*.example.com"]) };
    let again = domains.respond(applied).await;
    assert_eq!(names(&again), ["a.example.com"]);
    assert_eq!((again.domains[0].seconds, again.number > sent), (60, true));
}

#[tokio::test]
async fn other_names_and_clients_do_not_wait() {
    let dir = tempfile::tempdir().unwrap();
    let domains = watched(dir.path());
    let mut request = watch(&["*.example.com"]);
    request.watch.exempt.insert(POD);
    domains.update(request);
    assert_eq!(resolve(&domains, POD, "a.example.com."), None);
    let other = IpAddr::from([10, 244, 0, 6]);
    assert_eq!(resolve(&domains, other, "example.com."), None);
    assert_eq!(resolve(&domains, other, "a\\.example.com."), None, "a label with a dot");
    assert!(domains.state.lock().unconfirmed().is_none());
    assert!(resolve(&domains, other, "a.example.com.").is_some());
    assert!(!domains.update(watch(&[])));
    assert_eq!(resolve(&domains, other, "a.example.com."), None);
}

#[tokio::test]
async fn the_next_process_knows_the_names() {
    let dir = tempfile::tempdir().unwrap();
    watched(dir.path()).save().unwrap();
    let domains = PolicyDomains::open(dir.path());
    assert_eq!(resolve(&domains, POD, "a.example.com."), None, "without an agent, nothing waits");
    let resolved = domains.respond(watch(&["*.example.com"])).await;
    assert_eq!(names(&resolved), ["a.example.com"]);
    std::fs::write(dir.path().join("domains.json"), "[\"*.exam").unwrap();
    let damaged = PolicyDomains::open(dir.path());
    assert!(!damaged.are_watched.load(Ordering::Relaxed), "a damaged file is ignored");
}

#[tokio::test(start_paused = true)]
async fn names_are_forgotten_when_the_agent_does_not_return() {
    let dir = tempfile::tempdir().unwrap();
    let domains = watched(dir.path());
    assert!(resolve(&domains, POD, "a.example.com.").is_some());
    tokio::time::advance(FORGET + Duration::from_secs(1)).await;
    assert_eq!(resolve(&domains, POD, "a.example.com."), None);
    assert!(domains.state.lock().reports.is_empty());
}

#[tokio::test]
async fn repeated_names_are_kept_once_and_the_oldest_make_room() {
    let dir = tempfile::tempdir().unwrap();
    let domains = watched(dir.path());
    let number = resolve(&domains, POD, "a.example.com.");
    assert_eq!(resolve(&domains, POD, "a.example.com."), number);
    for index in 0..MAX_REPORTS {
        resolve(&domains, POD, &format!("n{index}.example.com."));
    }
    assert_eq!(domains.state.lock().reports.len(), MAX_REPORTS);
    let resolved = domains.respond(watch(&["*.example.com"])).await;
    assert_eq!((resolved.domains.len(), names(&resolved)[0]), (MAX_BATCH, "n0.example.com"));
    let next = DomainRequest { applied: Some(resolved.number), ..watch(&["*.example.com"]) };
    assert_eq!(names(&domains.respond(next).await)[0], format!("n{MAX_BATCH}.example.com"));
}
