//! The fault schedule. A fault is an action on a node at a given time, such as `5s:kill:2`,
//! `9s:restart:2` or `12s:pause:3:2s`.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

/// An action on a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Kills the node with `SIGKILL`.
    Kill,
    /// Requests a graceful shutdown with `SIGTERM`.
    Stop,
    /// Restarts the node with its existing data.
    Restart,
    /// Suspends the node with `SIGSTOP`.
    Pause,
    /// Resumes the node with `SIGCONT`.
    Resume,
    /// Drains the node's clients with `gridkv drain`.
    Drain,
    /// Restarts the node with the upgraded binary.
    Upgrade,
    /// Drops all packets between the node and the other nodes. Clients still reach it.
    Partition,
    /// Ends the node's partition.
    Heal,
}

/// Time allowed for each step of an upgrade: draining the clients, then stopping the node.
const UPGRADE_STEP: Duration = Duration::from_secs(1);

impl Action {
    const ALL: [Self; 9] = [
        Self::Kill,
        Self::Stop,
        Self::Restart,
        Self::Pause,
        Self::Resume,
        Self::Drain,
        Self::Upgrade,
        Self::Partition,
        Self::Heal,
    ];

    fn name(self) -> &'static str {
        match self {
            Self::Kill => "kill",
            Self::Stop => "stop",
            Self::Restart => "restart",
            Self::Pause => "pause",
            Self::Resume => "resume",
            Self::Drain => "drain",
            Self::Upgrade => "upgrade",
            Self::Partition => "partition",
            Self::Heal => "heal",
        }
    }
}

/// A scheduled action on a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Event {
    /// Time since the start of the measurement.
    pub at: Duration,
    /// The node's number, starting at 1.
    pub node: usize,
    /// The action.
    pub action: Action,
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} node {}", self.action.name(), self.node)
    }
}

/// One `--fault` option: a single event, a pause or partition and its end, or a whole upgrade.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fault {
    events: Vec<Event>,
}

const SYNTAX_HINT: &str = "expected TIME:WHAT:NODE, as in 5s:kill:2, 9s:restart:2, 5s:stop:1, \
                        5s:pause:3 and 7s:resume:3, 5s:pause:3:2s, 5s:partition:1:60s, or \
                        5s:upgrade:1";

impl FromStr for Fault {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parts: Vec<&str> = text.split(':').collect();
        let [at, name, node, ref rest @ ..] = parts[..] else { return Err(SYNTAX_HINT.to_owned()) };
        let duration = |text| humantime::parse_duration(text).map_err(|_| SYNTAX_HINT);
        let at = duration(at)?;
        let action = Action::ALL.into_iter().find(|it| it.name() == name);
        let action = action.ok_or_else(|| format!("unknown fault {name:?}: {SYNTAX_HINT}"))?;
        let node: usize = node.parse().map_err(|_| SYNTAX_HINT)?;
        let event = |at, action| Event { at, node, action };
        let events = match (action, rest) {
            (Action::Upgrade, []) => vec![
                event(at, Action::Drain),
                event(at + UPGRADE_STEP, Action::Stop),
                event(at + UPGRADE_STEP * 2, action),
            ],
            (Action::Pause, &[length]) => {
                vec![event(at, action), event(at + duration(length)?, Action::Resume)]
            }
            (Action::Partition, &[length]) => {
                vec![event(at, action), event(at + duration(length)?, Action::Heal)]
            }
            (_, []) => vec![event(at, action)],
            _ => return Err(SYNTAX_HINT.to_owned()),
        };
        Ok(Self { events })
    }
}

/// All events of a run, in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FaultSchedule {
    /// The remaining events, in reverse order.
    pending: Vec<Event>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NodeState {
    Running,
    Paused,
    Stopped,
}

impl FaultSchedule {
    /// Builds the schedule for a run of `duration` on `node_count` nodes.
    ///
    /// # Errors
    ///
    /// Returns a message if an event names an unknown node, falls outside the run, or is impossible
    /// in the node's state at that time.
    pub fn new(faults: &[Fault], node_count: usize, duration: Duration) -> Result<Self, String> {
        use NodeState::{Paused, Running, Stopped};
        let mut events: Vec<Event> =
            faults.iter().flat_map(|it| it.events.iter().copied()).collect();
        events.sort_by_key(|it| it.at);
        let mut states = vec![Running; node_count];
        let mut partitioned = BTreeSet::new();
        for event in &events {
            let (node, at) = (event.node, event.at.as_secs_f64());
            let state = node.checked_sub(1).and_then(|index| states.get_mut(index));
            let state = state.ok_or_else(|| {
                format!("--fault: node numbers range from 1 to {node_count}, got {node}")
            })?;
            if event.at >= duration {
                return Err(format!(
                    "--fault: {event} at {at} s is not within the {} s of the measurement",
                    duration.as_secs_f64()
                ));
            }
            let invalid =
                |name: &str| format!("--fault: cannot {event} at {at} s, when it is {name}");
            *state = match (event.action, *state) {
                (Action::Partition, state) if partitioned.insert(node) => state,
                (Action::Heal, state) if partitioned.remove(&node) => state,
                (Action::Partition, _) => return Err(invalid("partitioned")),
                (Action::Heal, _) => return Err(invalid("not partitioned")),
                (Action::Kill | Action::Stop, Running | Paused) => Stopped,
                (Action::Pause, Running) => Paused,
                (Action::Restart | Action::Upgrade, Running | Stopped) => Running,
                (Action::Drain, Running) | (Action::Resume, Paused) => Running,
                (_, Running) => return Err(invalid("running")),
                (_, Paused) => return Err(invalid("paused")),
                (_, Stopped) => return Err(invalid("stopped")),
            };
        }
        // With two primaries at the end, lost jobs could not be counted.
        if let Some(node) = partitioned.iter().find(|&node| states[node - 1] != Stopped) {
            return Err(format!("--fault: the partition of node {node} needs a length"));
        }
        events.reverse();
        Ok(Self { pending: events })
    }

    /// Returns true if any remaining event has this action.
    pub fn contains(&self, action: Action) -> bool {
        self.pending.iter().any(|event| event.action == action)
    }

    /// Removes and returns the next event if it is due.
    pub fn pop_due(&mut self, elapsed: Duration) -> Option<Event> {
        self.pending.pop_if(|event| event.at <= elapsed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn faults(line: &str) -> Result<FaultSchedule, String> {
        let all: Result<Vec<Fault>, String> = line.split(' ').map(str::parse).collect();
        FaultSchedule::new(&all?, 3, Duration::from_secs(10))
    }

    #[test]
    fn events_come_in_order_when_they_are_due() {
        let mut faults = faults("7s:restart:2 500ms:kill:2 1s:pause:3:2s").unwrap();
        assert_eq!(faults.pop_due(Duration::from_millis(499)), None);
        let mut due = |seconds| {
            let event = faults.pop_due(Duration::from_secs(seconds))?;
            Some(event.to_string())
        };
        assert_eq!(due(2).as_deref(), Some("kill node 2"));
        assert_eq!(due(2).as_deref(), Some("pause node 3"));
        assert_eq!(due(2), None);
        assert_eq!(due(9).as_deref(), Some("resume node 3"));
        assert_eq!(due(9).as_deref(), Some("restart node 2"));
        assert_eq!(due(9), None);
    }

    #[test]
    fn upgrade_drains_the_node_first() {
        let mut faults = faults("2s:upgrade:1").unwrap();
        assert!(faults.contains(Action::Drain));
        let events = std::iter::from_fn(|| faults.pop_due(Duration::from_secs(9)));
        let events: Vec<_> = events.map(|event| (event.at.as_secs(), event.to_string())).collect();
        let expected = [(2, "drain node 1"), (3, "stop node 1"), (4, "upgrade node 1")];
        assert_eq!(events, expected.map(|(at, text)| (at, text.to_owned())));
    }

    #[test]
    fn impossible_faults_are_refused() {
        for (line, expected) in [
            ("5s:kill:4", "node numbers range from 1 to 3, got 4"),
            ("5s:kill:0", "node numbers range from 1 to 3, got 0"),
            ("12s:kill:1", "kill node 1 at 12 s is not within the 10 s"),
            ("1s:kill:1 2s:kill:1", "cannot kill node 1 at 2 s, when it is stopped"),
            ("1s:resume:1", "when it is running"),
            ("1s:pause:1 2s:restart:1", "when it is paused"),
            ("9s:pause:1:2s", "resume node 1 at 11 s"),
            ("1s:partition:1", "the partition of node 1 needs a length"),
            ("1s:partition:1:3s 2s:partition:1:1s", "at 2 s, when it is partitioned"),
            ("1s:partition:1:1s 3s:heal:1", "at 3 s, when it is not partitioned"),
            ("1s:melt:1", "unknown fault \"melt\""),
            ("1s:kill:1:2s", "expected TIME:WHAT:NODE"),
            ("x:kill:1", "expected TIME:WHAT:NODE"),
            ("kill", "expected TIME:WHAT:NODE"),
        ] {
            let error = faults(line).unwrap_err();
            assert!(error.contains(expected), "{line}: {error}");
        }
    }
}
