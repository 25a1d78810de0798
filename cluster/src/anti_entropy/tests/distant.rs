//! Tests of garbage collection rounds while writes go on, with replies that take time.

use super::*;

const ROUND_TRIP: Duration = Duration::from_millis(60);

/// A store whose slots are all reserved.
struct Reserved<'a>(&'a ReplicaData);

impl Versions for Reserved<'_> {
    fn scan_versions(
        &self,
        range: TokenRange,
        budget: usize,
        visit: &mut dyn FnMut(Token, Version),
    ) -> Result<Option<Token>, Stalled> {
        self.0.scan_versions(range, budget, visit)
    }

    fn is_damaged(&self) -> bool {
        false
    }

    fn is_reserved(&self, _: Token) -> bool {
        true
    }
}

impl Cluster {
    /// Returns three equal replicas that have been compared, in a round that has just become active.
    fn in_round(data: &ReplicaData) -> Self {
        let mut cluster = Self::new(topology(3, 3), &vec![data.clone(); 3]);
        cluster.run();
        cluster.advance(REPORT_INTERVAL / 2);
        cluster.topology.epoch += 1;
        cluster.topology.gc.round += 1;
        cluster.set_unreachable(&[]);
        cluster.local.join_round(cluster.now.at);
        cluster
    }

    /// Returns the duration of the round, and the most requests that were outstanding.
    fn finish_distant_round(&mut self) -> (Duration, usize) {
        let (started_at, mut in_flight, mut count_max) = (self.now.at, VecDeque::new(), 0);
        while self.settled.is_empty() {
            while let Some((_, request)) = in_flight.pop_front_if(|(at, _)| *at <= self.now.at) {
                self.perform(request);
            }
            self.local.advance(self.now, &self.replicas[&1]);
            let mut is_idle = true;
            while let Some(output) = self.local.poll_output() {
                if matches!(output, AntiEntropyOutput::PeerRequest { .. }) {
                    in_flight.push_back((self.now.at + ROUND_TRIP, output));
                } else {
                    is_idle = false;
                    self.perform(output);
                }
            }
            count_max = count_max.max(in_flight.len());
            if is_idle {
                let times =
                    self.local.poll_timeout().into_iter().chain(in_flight.front().map(|it| it.0));
                let time = times.min().unwrap().saturating_since(self.now.at);
                assert!(!time.is_zero(), "a timer that is due leads to work");
                self.now = Now::new(self.now.at + time, self.now.wall + time);
            }
        }
        (self.now.at.saturating_since(started_at), count_max)
    }

    /// Like [`Cluster::advance`], while all slots are reserved.
    fn advance_reserved(&mut self, time: Duration) {
        self.now = Now::new(self.now.at + time, self.now.wall + time);
        loop {
            self.local.advance(self.now, &self.replicas[&1]);
            match self.local.poll_output() {
                Some(AntiEntropyOutput::PeerRequest { to, request, query, .. }) => {
                    let query = ComparisonRequest::decode(&mutation::access(&query).unwrap());
                    let response = respond(&self.replicas[&to.0], &query.unwrap(), 100);
                    let response = mutation::access(&response).unwrap();
                    let reply = Reply::new(request.id, ReplyKind::Compared { is_complete: true });
                    let versions = Reserved(&self.replicas[&1]);
                    self.local.on_reply(self.now, &versions, to, reply, Some(&response));
                }
                Some(output) => self.perform(output),
                None => return,
            }
        }
    }
}

/// The writes in flight are spread over all sections, or are all in one.
#[test]
fn distant_round_overlaps_its_requests() {
    for shift in [0, 6] {
        let keys = |count| dataset(count).0.into_iter().map(|(it, at)| (Token(it.0 >> shift), at));
        let mut cluster = Cluster::in_round(&ReplicaData(keys(20_000).collect()));
        cluster.replicas.insert(2, ReplicaData(keys(20_400).collect()));
        let before = cluster.local.stats();
        let (time, count_max) = cluster.finish_distant_round();
        let after = cluster.local.stats();
        assert_eq!(cluster.replicas[&1], cluster.replicas[&2]);
        assert_eq!((after.records - before.records, after.failed), (400, 0));
        let serial_time = ROUND_TRIP * (after.requests - before.requests) as u32;
        assert!(time < serial_time / 10, "{time:?}, and {serial_time:?} one by one");
        assert!(count_max <= 32);
    }
}

#[test]
fn reserved_slot_gets_no_write_from_a_round() {
    let cases: [(_, fn(&mut Cluster)); 3] = [
        (false, |_| {}),
        (true, |it| _ = it.local.repair(it.now.at, 1)),
        (true, |it| {
            assert!(!it.local.ensure_merged(it.now.at, Token(7), NodeId(2), Instant::ZERO));
        }),
    ];
    for (is_required, require) in cases {
        let mut cluster = Cluster::in_round(&dataset(10));
        let written = version(cluster.now.wall.as_millis() - 60_000);
        cluster.replicas.get_mut(&2).unwrap().0.insert(Token(7), written);
        cluster.advance_reserved(REPORT_INTERVAL);
        assert!(cluster.settled[0].1 < written.timestamp, "the fence stays below the write");
        require(&mut cluster);
        cluster.advance_reserved(REPORT_INTERVAL);
        assert_eq!(cluster.replicas[&1].0.contains_key(&Token(7)), is_required);
    }
}
