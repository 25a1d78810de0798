//! The user and maintainer guide, built from the chapters in `engine/docs`.

/// Defines the link targets for the rustdoc pages of the chapters.
///
/// Each chapter ends with its own definitions of these labels, which point to files. The first
/// definition of a label wins, so this list is placed before the chapter's text. Links to files
/// that have no rustdoc page assume that the documentation is in `target/doc`.
macro_rules! links {
    () => {
        "
[architecture]: crate::guide::architecture#the-event-loop
[placement]: crate::guide::placement
[consistency]: crate::guide::consistency
[levels]: crate::guide::consistency#levels
[transactions]: crate::guide::consistency#transactions
[once]: crate::guide::consistency#exactly-once
[clocks]: crate::guide::clocks
[write order]: crate::guide::consistency#write-ordering
[Full clusters]: crate::guide::cluster#full-clusters
[limits]: crate::guide::consistency#what-is-not-guaranteed
[gossip]: crate::guide::gossip
[clients]: crate::guide::clients#transactions-scripts-notifications
[address]: crate::guide::cluster#one-address-for-a-cluster
[backends]: crate::guide::backends
[consumers]: crate::guide::backends#consumers-of-a-full-store
[starting]: crate::guide::cluster#starting-a-cluster
[databases]: crate::guide::clients#numbered-databases
[expiry]: crate::guide::consistency#expiry
[import]: crate::guide::clients#migrating-from-redis-or-valkey
[order]: crate::guide::clients#order-of-requests
[buffers]: crate::guide::clients#limits
[retries]: crate::guide::clients#restarts-and-retries
[hashes]: crate::guide::hashes
[collections]: crate::guide::collections
[hidden records]: crate::guide::backends
[messages]: crate::guide::messages
[operate]: crate::guide::operate#monitoring
[durability]: crate::guide::operate#durability
[backups]: crate::guide::operate#backups
[Clusters]: crate::guide::cluster
[events]: crate::guide::cluster#changing-the-cluster
[lost]: crate::guide::cluster#operational-notes
[security]: crate::guide::cluster#security
[transports]: crate::guide::transports
[scripts]: crate::guide::clients#scripts
[core ports]: crate::guide::clients#core-ports
[users]: crate::guide::clients#users-and-passwords
[`Batch`]: crate::Batch
[`Builder::listen`]: crate::Builder::listen
[`Builder::storage`]: crate::Builder::storage
[`Error::CoreStopped`]: crate::Error::CoreStopped
[`Error::Panicked`]: crate::Error::Panicked
[`Error::outcome`]: crate::Error::outcome
[`Handle::with_consistency`]: crate::Handle::with_consistency
[`Handle::compare_and_set`]: crate::Handle::compare_and_set
[`Handle::hash`]: crate::Handle::hash
[`Handle::once`]: crate::Handle::once
[`Handle::publish`]: crate::Handle::publish
[`Handle::subscribe`]: crate::Handle::subscribe
[`Handle::run_on`]: crate::Handle::run_on
[`Handle::spawn_on`]: crate::Handle::spawn_on
[`Handle::transaction`]: crate::Handle::transaction
[`Handle::update`]: crate::Handle::update
[`Keys::prefix`]: crate::Keys::prefix
[`Keys::range`]: crate::Keys::range
[`NotAppliedReason`]: crate::NotAppliedReason
[`Change`]: gridkv_cluster::topology::Change
[`Config::lan`]: gridkv_cluster::swim::Config::lan
[leader]: gridkv_cluster::leader
[`HybridClock`]: gridkv_cluster::HybridClock
[`Member`]: gridkv_cluster::member::Member
[`Mutation`]: gridkv_cluster::Mutation
[`Swim`]: gridkv_cluster::swim::Swim
[`Token`]: gridkv_cluster::Token
[agreement]: gridkv_cluster::topology::consensus
[anti-entropy]: gridkv_cluster::anti_entropy
[replication]: gridkv_cluster::quorum
[slots]: gridkv_cluster::topology::slots
[token]: gridkv_cluster::token
[`FileStorage`]: gridkv_storage::file::FileStorage
[`MemoryStorage`]: gridkv_storage::MemoryStorage
[`ReplicaStore`]: gridkv_storage::replica::ReplicaStore
[`Retention`]: gridkv_storage::Retention
[`Storage`]: gridkv_storage::Storage
[`Tombstones::Keep`]: gridkv_storage::Tombstones::Keep
[`check`]: gridkv_storage::contract::check
[file]: gridkv_storage::file
[doorbell]: gridkv_net::ring::Doorbell
[curve]: ../../../../../bench/RESULTS.md#hashes-and-messages
[starts]: ../../../../../bench/RESULTS.md#storage
[three]: ../../../../../bench/RESULTS.md#clusters
[healing]: ../../../../../bench/RESULTS.md#clusters
[failures]: ../../../../../bench/RESULTS.md#clusters
[carried]: ../../../../../bench/RESULTS.md#clusters
[memory]: ../../../../../bench/RESULTS.md#storage
[leases]: ../../../../../bench/RESULTS.md#read-leases
[hits]: ../../../../../bench/RESULTS.md#storage
[embedded]: ../../../../../bench/RESULTS.md#embedded
[results]: ../../../../../bench/RESULTS.md
[bench]: ../../../../../bench/README.md
[changelog]: ../../../../../engine/CHANGELOG.md
[`tests/releases`]: ../../../../../tests/releases
[`SECURITY.md`]: ../../../../../.github/SECURITY.md
[`engine/dist`]: ../../../../../engine/dist
[`haproxy.cfg`]: ../../../../../engine/dist/haproxy.cfg
[`tests/apps`]: ../../../../../tests/apps/README.md
[`compose.yaml`]: ../../../../../engine/dist/compose.yaml
[`kubernetes.yaml`]: ../../../../../engine/dist/kubernetes.yaml
[`seccomp.json`]: ../../../../../engine/dist/seccomp.json
[own-parts]: ../../../../../engine/examples/own_parts/src/main.rs
[`CONTRIBUTING.md`]: ../../../../../.github/CONTRIBUTING.md
[tidy]: ../../../../../tests/tests/tidy/main.rs
[three-commands]: ../../../../../README.md#run-a-server-or-a-cluster
[slot-model]: ../../../../../tests/model/src/lib.rs
[sim]: ../../../../../tests/sim/src/lib.rs
[properties]: ../../../../../tests/sim/src/properties/mod.rs
[`routing.py`]: ../../../../../tests/clients/routing.py
[`tests/clients/sentinel`]: ../../../../../tests/clients/sentinel/run.py
[`tests/clients`]: ../../../../../tests/clients
[commands]: ../../../src/gridkv_core/dispatch/commands.rs.html
[machine]: ../../../src/gridkv_core/machine/mod.rs.html
[strings]: ../../../src/gridkv_core/commands/strings.rs.html
[table]: ../../../src/gridkv_core/commands/table/mod.rs.html
[transaction]: ../../../src/gridkv_core/transaction/mod.rs.html
[rights]: ../../../../../tests/tables/rights.txt
[mailbox]: ../../../src/gridkv/runtime/mailbox.rs.html
[core]: ../../../src/gridkv/runtime/mod.rs.html
[event-loop]: ../../../src/gridkv/runtime/event_loop.rs.html
[server]: ../../../src/gridkv/server/mod.rs.html
[waits]: ../../../src/gridkv_cluster/quorum/coordinator/clocks.rs.html
[skew]: ../../../src/gridkv_cluster/quorum/coordinator/skew.rs.html
[layout]: ../../../src/gridkv_cluster/topology/layout.rs.html

"
    };
}

/// Declares one documentation-only module per chapter.
macro_rules! chapters {
    ($($name:ident $file:literal)*) => {
        $(
            #[doc = links!()]
            #[doc = include_str!($file)]
            pub mod $name {}
        )*
    };
}

chapters! {
    architecture "../docs/architecture.md"
    gossip "../docs/gossip.md"
    placement "../docs/placement.md"
    consistency "../docs/consistency.md"
    guarantees "../docs/GUARANTEES.md"
    clocks "../docs/clocks.md"
    backends "../docs/backends.md"
    transports "../docs/transports.md"
    clients "../docs/clients.md"
    guides "../docs/guides.md"
    hashes "../docs/hashes.md"
    collections "../docs/collections.md"
    messages "../docs/messages.md"
    embedding "../docs/embedding.md"
    benchmarking "../docs/benchmarking.md"
    operate "../docs/operate.md"
    cluster "../docs/cluster.md"
    security "../docs/security.md"
    releases "../docs/releases.md"
    reference "../docs/reference.md"
}

/// Runs the code examples in the README as doc tests.
#[cfg(doctest)]
#[doc = include_str!("../../README.md")]
struct Readme;
