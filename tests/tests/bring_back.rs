//! One command brings a deleted namespace back with the data of its volumes, on a cluster with its default settings.

mod slow {
    use std::time::Instant;

    use anyhow::Result;
    use serde_json::{Value, json};
    use skep_testing::run::is_long;
    use skep_tests::{TestCluster, objects};
    use xtask::gate::databases::POSTGRESQL;
    use xtask::run::{command, text};

    /// Starts the StatefulSet `db` in a new namespace, and calls `before`. Then deletes the namespace, brings it back, and calls `after`.
    fn deleted_and_brought_back(
        set: impl Fn(&TestCluster) -> Result<Value>,
        before: &[&str],
        after: &[&str],
        expected: &str,
    ) -> Result<()> {
        let cluster = TestCluster::start_nodes(1)?;
        let wait_ready = || {
            let ready = ["get", "-n=shop", "statefulset/db", "-o=jsonpath={.status.readyReplicas}"];
            cluster.wait("the pod to be ready", || cluster.kubectl(&ready).is_ok_and(|count| count == "1"))
        };
        let run = |line: &[&str]| {
            let (input, words) = line.split_last().unwrap_or((&"", &[]));
            cluster.kubectl_input(&[&["exec", "-n=shop", "-i", "db-0", "--"], words].concat(), input)
        };
        let mut service = objects::service("db");
        service["spec"]["ports"] = json!([{"port": POSTGRESQL.port}]);
        cluster.kubectl(&["create", "namespace", "shop"])?;
        cluster.create("/api/v1/namespaces/shop/services", &service)?;
        cluster.create("/apis/apps/v1/namespaces/shop/statefulsets", &set(&cluster)?)?;
        wait_ready()?;
        run(before)?;
        cluster.kubectl(&["delete", "namespace", "shop", "--wait=false"])?;
        cluster.wait("the namespace to be gone", || {
            cluster.api.get("/api/v1/namespaces/shop").is_ok_and(|answer| answer.status == 404)
        })?;

        let (start, mut server) = (Instant::now(), command(cluster.layout.bin().join("skep-server")));
        server
            .args(["snapshot", "bring-back", "namespace/shop", "--data-dir"])
            .arg(cluster.config.server_data());
        println!("{}\nThe command took {:.1?}.", text(&mut server)?, start.elapsed());
        wait_ready()?;
        let found = run(after)?;
        println!("After {:.1?}, the pod answered: {found}", start.elapsed());
        assert!(found.contains(expected), "{found}");
        assert_eq!(cluster.stop(), Vec::<String>::new());
        Ok(())
    }

    #[test]
    fn a_stateful_set_finds_its_data() -> Result<()> {
        if is_long() { postgresql_has_all_its_rows() } else { a_pod_finds_its_file() }
    }

    fn a_pod_finds_its_file() -> Result<()> {
        let shell = |input| ["/skep-demo", "shell", input];
        let set = |_: &TestCluster| Ok(objects::stateful_set("db", 1, &["sleep"]));
        deleted_and_brought_back(
            set,
            &shell("write /data/a swordfish\nexit\n"),
            &shell("cat /data/a\nexit\n"),
            "swordfish",
        )
    }

    fn postgresql_has_all_its_rows() -> Result<()> {
        let set = |cluster: &TestCluster| {
            let mut set = objects::stateful_set("db", 1, &[]);
            set["spec"]["volumeClaimTemplates"][0]["spec"]["resources"]["requests"]["storage"] =
                "300Mi".into();
            let container = &mut set["spec"]["template"]["spec"]["containers"][0];
            container["image"] = POSTGRESQL.import(&cluster.layout, &cluster.config)?.into();
            container["readinessProbe"] =
                json!({"exec": {"command": ["pg_isready", "--host=127.0.0.1"]}, "periodSeconds": 1});
            Ok(set)
        };
        let sql = |input| {
            [
                "psql",
                "--host=127.0.0.1",
                "--username=postgres",
                "--tuples-only",
                "--set=ON_ERROR_STOP=1",
                input,
            ]
        };
        let (fill, count) = (
            "create table orders as select generate_series(1, 100000) id;",
            "select count(*) || ' rows' from orders;",
        );
        deleted_and_brought_back(set, &sql(fill), &sql(count), " 100000 rows")
    }
}
