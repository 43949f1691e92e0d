//! One of three servers starts with damaged data.

use super::*;
use skep_testing::damage::Damage;

impl Server {
    /// Kills it when it knows the others, and damages a file of its store.
    async fn damage(&mut self, file: &str, damage: Damage) {
        let known = || fs::read_to_string(self.dir.join("other-servers.json")).unwrap_or_default();
        until("the server knows the others", async || known().matches("https://127.0.0.1:").count() == 2)
            .await;
        self.process = None;
        damage.apply(&self.dir.join("store").join(file)).unwrap();
    }

    async fn members(&self) -> Vec<String> {
        let list =
            self.admin().json(http::Method::GET, "/skep/v1/servers", "application/json", None).await.unwrap();
        list["servers"]
            .as_array()
            .unwrap()
            .iter()
            .map(|server| server["id"].as_str().unwrap().to_owned())
            .collect()
    }
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_server_with_damaged_data_joins_again_if_the_others_have_a_quorum() {
        let dir = tempfile::tempdir().unwrap();
        let [mut one, mut two, mut three] =
            ["one", "two", "three"].map(|name| Server::new(dir.path().join(name)));
        one.start().await;
        two.join(&one).await;
        three.join(&one).await;
        create(&one.admin(), &secrets("default"), json!({"metadata": {"name": "kept"}})).await;
        let before = one.members().await;

        two.process = None;
        three.damage("format", Damage::Garbled).await;
        three.launch();
        let refusal = three.process.take().unwrap().ends(false).await;
        assert!(
            refusal.contains("store/format is corrupt") && refusal.contains("as soon as it can, but"),
            "{refusal}"
        );
        assert!(!three.dir.join("store/damaged").exists());
        two.start().await;
        three.start().await;

        // The founder, which has the only fixed number, with the first segment of its log.
        let is_segment = |file: &PathBuf| file.extension().is_some_and(|extension| extension == "log");
        let segment = skep_testing::damage::files(&one.dir.join("store"))
            .unwrap()
            .into_iter()
            .find(is_segment)
            .unwrap();
        one.damage(segment.to_str().unwrap(), Damage::Missing).await;
        until("the others have a leader", async || {
            two.admin().get(&secrets("default").object("kept")).await.is_ok()
        })
        .await;
        one.start().await;
        for server in [&one, &three] {
            server.admin().get(&secrets("default").object("kept")).await.unwrap();
            assert!(server.dir.join("store/damaged/log").exists() && !server.dir.join("join.json").exists());
        }
        // Without its store, a server must not begin a cluster of its own. Without any file, it takes the place of the former member.
        for gone in ["store", ""] {
            three.damage("format", Damage::Missing).await;
            fs::remove_dir_all(three.dir.join(gone)).unwrap();
            if gone.is_empty() {
                three.join(&two).await
            } else {
                three.start().await
            }
            three.admin().get(&secrets("default").object("kept")).await.unwrap();
        }
        until("the former member is gone", async || two.members().await.len() == 3).await;
        let after = two.members().await;
        assert_eq!(
            (after.len(), after.iter().filter(|id| before.contains(id)).count()),
            (3, 1),
            "{before:?} {after:?}"
        );
    }
}
