//! Queue workloads.

use super::*;
use crate::report::RunMetrics;

on_both_servers!(
    healthy_queues_have_no_anomalies,
    consumers_block_and_receive_the_jobs,
    empty_pops_are_not_throughput,
);

const KINDS: [(&str, u8); 4] = [("list", 2), ("zset", 2), ("stream", 2), ("stream", 3)];

fn healthy_queues_have_no_anomalies(server: &Server) {
    for (kind, protocol) in KINDS {
        // Each queue is left with more jobs than one request reads.
        let load = "--keys 2 --mix push=4,pop=1 --requests 500 --threads 2 -c 4 -P 4";
        let url = format!("{}?resp={protocol}", server.url);
        let recorder = run(&url, &format!("--workload queue-{kind} {load}")).recorder;
        assert_eq!(recorder.completed + recorder.empty_pops, 500, "{:?}", recorder.errors);
        let jobs = recorder.jobs.unwrap().counts;
        assert!(jobs.acknowledged > 350 && jobs.waiting > 250, "{jobs}");
        assert_eq!([jobs.lost, jobs.duplicated, jobs.reordered], [0; 3], "{kind}");
    }
}

fn consumers_block_and_receive_the_jobs(server: &Server) {
    for (kind, protocol) in KINDS {
        let options = format!("--workload queue-{kind} --consumers 3 -n 200 --threads 2 -c 2");
        let url = format!("{}?resp={protocol}", server.url);
        // On a busy machine, a run may end before its consumers start.
        let mut runs = (0..20).map(|_| run(&url, &options).recorder);
        let recorder = runs.find(|it| it.jobs.as_ref().unwrap().latency.is_some()).unwrap();
        assert_eq!(recorder.errors, crate::record::ErrorCounts::default());
        assert_eq!(recorder.completed, 200, "only pushes count as requests");
        let jobs = recorder.jobs.unwrap();
        let counts = jobs.counts;
        assert_eq!([counts.lost, counts.duplicated, counts.reordered], [0; 3], "{kind}");
        assert!(counts.acknowledged == 200 && counts.waiting < 200, "{kind}: {counts}");
        assert_eq!(jobs.latency.unwrap().count, 200);
    }
    let statistics =
        Probe::open(&Address::parse(&server.url).unwrap(), 0).unwrap().info("INFO commandstats");
    assert!(
        ["cmdstat_blmove", "cmdstat_blpop"]
            .iter()
            .all(|it| statistics.as_ref().unwrap().contains_key(*it))
    );
}

fn empty_pops_are_not_throughput(server: &Server) {
    for (kind, protocol) in KINDS {
        let url = format!("{}?resp={protocol}", server.url);
        let metrics =
            RunMetrics::new(&run(&url, &format!("--workload queue-{kind} --mix pop=1 -n 50")));
        assert_eq!((metrics.requests, metrics.empty_pops, metrics.latency), (0, 50, None));
        assert_eq!((metrics.rate, metrics.jobs.unwrap().rate), (Some(0.0), Some(0.0)));
    }
}

#[test]
fn lost_and_duplicated_jobs_are_counted() {
    let server = FakeServer::start(|_, name| match name {
        b"LMOVE" => Reaction::Reply(b"$6\r\njob:0:\r\n"),
        _ => OK,
    });
    let jobs = server.measure("--workload queue-list -n 100 -c 2").recorder.jobs.unwrap().counts;
    assert_eq!([jobs.lost, jobs.duplicated], [jobs.acknowledged, 99 - jobs.acknowledged]);
}

#[test]
fn refused_consumer_tries_again() {
    // Pushes are answered only after the second claim.
    let claim_count = (std::sync::Mutex::new(0), std::sync::Condvar::new());
    let server = FakeServer::start(move |_, name| {
        let (count, changed) = &claim_count;
        if name == b"BLMOVE" {
            *count.lock().unwrap() += 1;
            changed.notify_all();
            return Reaction::Reply(b"-READONLY no\r\n");
        }
        drop(changed.wait_while(count.lock().unwrap(), |it| name == b"RPUSH" && *it < 2));
        OK
    });
    let measurement = server.measure("--workload queue-list --consumers 1 -n 1 -c 1");
    assert_eq!(measurement.abort_reason, None);
    assert!(measurement.recorder.errors.error_replies >= 2);
}
