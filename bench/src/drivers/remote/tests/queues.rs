//! Queue workloads.

use super::*;

#[test]
fn queues_on_a_healthy_node_have_no_anomalies() {
    let any_port: SocketAddr = ([127, 0, 0, 1], 0).into();
    let builder = gridkv::Engine::builder().cores(1).storage("memory").listen(any_port);
    let engine = builder.open().unwrap();
    let address = engine.listen_address().unwrap();
    for (kind, protocol) in [("list", 2), ("zset", 2), ("stream", 2), ("stream", 3)] {
        // Each queue is left with more jobs than one request reads.
        let load = "--keys 2 --mix push=4,pop=1 --requests 500 --threads 2 -c 4 -P 4";
        let url = format!("resp://{address}?resp={protocol}");
        let recorder = measure(&url, &format!("--workload queue-{kind} {load}")).recorder;
        let jobs = recorder.jobs.unwrap();
        assert!(recorder.completed == 500 && jobs.acknowledged > 350, "{:?}", recorder.errors);
        assert_eq!([jobs.lost, jobs.duplicated, jobs.reordered], [0; 3], "{kind}");
    }
}

#[test]
fn lost_and_duplicated_jobs_are_counted() {
    let server = FakeServer::start(|_, name| match name {
        b"LMOVE" => Reaction::Reply(b"$6\r\njob:0:\r\n"),
        _ => OK,
    });
    let jobs = server.measure("--workload queue-list --requests 100 -c 2").recorder.jobs.unwrap();
    assert_eq!([jobs.lost, jobs.duplicated], [jobs.acknowledged, 99 - jobs.acknowledged]);
}
