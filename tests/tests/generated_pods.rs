//! Generated pods have the variables, files, logs and status that they had under a kubelet.

/// It starts 16 pods at once, which keeps all CPUs busy.
mod alone {
    mod slow {
        use anyhow::{Result, ensure};
        use skep_tests::pods::{self, Recording};

        #[test]
        fn pods_behave_as_under_a_kubelet() -> Result<()> {
            let recording = Recording::of_sample()?;
            assert_eq!(Vec::from_iter(recording.pods.iter().map(|(case, _)| case.number)), pods::sample());
            let differences = pods::compare_skep(&recording)?;
            ensure!(differences.is_empty(), "{}", differences.join("\n"));
            Ok(())
        }
    }
}
