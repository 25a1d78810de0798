//! Consensus state machines on a simulated network that tests can partition.

use super::*;

/// A message in flight: a request with its reply address, or a reply.
#[derive(Clone, Debug)]
pub(super) enum Packet {
    Request(ReplyTo, Request),
    Response(Response),
}

/// A packet with its source and destination.
#[derive(Clone, Debug)]
pub(super) struct Envelope {
    pub(super) from: SocketAddr,
    pub(super) to: SocketAddr,
    pub(super) packet: Packet,
}

/// A cluster of nodes 1 to n. The first has bootstrapped it, and the others have joined.
#[derive(Default)]
pub(super) struct Net {
    pub(super) nodes: BTreeMap<SocketAddr, Consensus>,
    pub(super) packets: VecDeque<Envelope>,
    pub(super) done: Vec<(Tag, Result<Epoch, Failure>)>,
    /// Rejected nodes with the reasons.
    pub(super) rejected: Vec<(SocketAddr, Refusal)>,
    /// Nodes that have left and may shut down.
    pub(super) left: Vec<SocketAddr>,
    /// Nodes that hold data.
    pub(super) nonempty: Vec<SocketAddr>,
    /// Pending surveys; `None` if surveys complete immediately.
    pub(super) surveys: Option<Vec<(SocketAddr, ReplyTo)>>,
    /// The latest timestamp that the nodes have issued.
    pub(super) latest: u64,
    /// Nodes that are partitioned from all others.
    pub(super) isolated: Vec<SocketAddr>,
    pub(super) now: Instant,
    requesters: BTreeMap<ReplyTo, SocketAddr>,
    request_count: u64,
}

pub(super) const DRIFT_MAX: Duration = Duration::from_millis(500);

pub(super) fn config(number: u16) -> LocalConfig {
    let is_first = number == 1;
    let seeds = if is_first { Vec::new() } else { vec![member(1).address] };
    let bootstrap = if is_first { BootstrapMode::Immediately } else { BootstrapMode::Never };
    LocalConfig {
        member: member(number),
        seeds,
        bootstrap,
        replica_count: 3,
        acks_min: 0,
        token_secret: [7; 16],
        replaces: String::new(),
        drift_max: DRIFT_MAX,
    }
}

impl Net {
    pub(super) fn new(count: u16) -> Self {
        let mut net = Self::default();
        for number in 1..=count {
            net.start(number);
            net.run(Duration::from_secs(1));
        }
        for node in net.nodes.values() {
            assert_eq!(node.current().map(|it| it.members.len()), Some(usize::from(count)));
        }
        net
    }

    pub(super) fn start(&mut self, number: u16) {
        let seed = u64::from(number);
        let node = Consensus::new(config(number), None, 7, seed, self.now).unwrap();
        self.nodes.insert(member(number).address, node);
        self.drain(member(number).address);
    }

    pub(super) fn node(&self, number: u16) -> &Consensus {
        &self.nodes[&member(number).address]
    }

    pub(super) fn handle(&mut self, number: u16, input: Input) {
        self.send_input(member(number).address, input);
    }

    pub(super) fn wall(&self) -> WallTime {
        WallTime::from_millis(1_000_000) + self.now.saturating_since(Instant::ZERO)
    }

    fn send_input(&mut self, at: SocketAddr, input: Input) {
        let wall = self.wall();
        self.nodes.get_mut(&at).unwrap().handle(self.now, wall, input);
        self.drain(at);
    }

    fn drain(&mut self, at: SocketAddr) {
        while let Some(output) = self.nodes.get_mut(&at).unwrap().poll_output() {
            match output {
                Output::PeerRequest(to, request) => {
                    self.request_count += 1;
                    let reply_to = ReplyTo(self.request_count);
                    self.requesters.insert(reply_to, at);
                    let packet = Packet::Request(reply_to, request);
                    self.packets.push_back(Envelope { from: at, to, packet });
                }
                Output::Response(reply_to, response) => {
                    let to = self.requesters.remove(&reply_to).expect("a request has one response");
                    let packet = Packet::Response(response);
                    self.packets.push_back(Envelope { from: at, to, packet });
                }
                Output::Survey(reply_to) => match &mut self.surveys {
                    Some(surveys) => surveys.push((at, reply_to)),
                    None => self.survey(at, reply_to),
                },
                Output::Done(tag, result) => self.done.push((tag, result)),
                Output::Rejected(_, refusal) => self.rejected.push((at, refusal)),
                Output::Left => self.left.push(at),
                Output::Persist(_) | Output::Thaw | Output::Install(_) => {}
            }
        }
    }

    pub(super) fn survey(&mut self, at: SocketAddr, reply_to: ReplyTo) {
        let is_empty = !self.nonempty.contains(&at);
        self.send_input(at, Input::Surveyed(reply_to, Survey { is_empty, latest: self.latest }));
    }

    /// Delivers a packet if both ends are connected.
    pub(super) fn deliver(&mut self, sent: Envelope) {
        let Envelope { from, to, packet } = sent;
        let is_partitioned =
            from != to && (self.isolated.contains(&from) || self.isolated.contains(&to));
        if is_partitioned || !self.nodes.contains_key(&to) {
            return;
        }
        match packet {
            Packet::Request(reply_to, request) => {
                self.send_input(to, Input::Request(reply_to, request));
            }
            Packet::Response(response) => self.send_input(to, Input::Response(from, response)),
        }
    }

    /// Delivers packets in order until one matches `is_wanted`. That packet stays at the front of
    /// the queue.
    pub(super) fn deliver_until(&mut self, is_wanted: impl Fn(&Envelope) -> bool) {
        for _ in 0..1_000 {
            if self.packets.front().is_some_and(&is_wanted) {
                return;
            }
            match self.packets.pop_front() {
                Some(sent) => self.deliver(sent),
                None => self.step(),
            }
        }
        panic!("no such packet");
    }

    fn step(&mut self) {
        self.now = self.now + Duration::from_millis(10);
        for at in self.nodes.keys().copied().collect::<Vec<_>>() {
            if self.nodes[&at].poll_timeout().is_some_and(|due| due <= self.now) {
                self.send_input(at, Input::Timeout);
            }
        }
    }

    /// Delivers the packets that have been sent so far, after `delay`.
    pub(super) fn deliver_after(&mut self, delay: Duration) {
        let (sent, end) = (std::mem::take(&mut self.packets), self.now + delay);
        while self.now < end {
            self.step();
        }
        sent.into_iter().for_each(|it| self.deliver(it));
    }

    pub(super) fn run(&mut self, duration: Duration) {
        let end = self.now + duration;
        while self.now < end {
            self.step();
            while let Some(sent) = self.packets.pop_front() {
                self.deliver(sent);
            }
        }
    }
}
