//! An order service. Placing an order changes the stock, the orders, an index and a queue in one
//! transaction, and a worker ships each order exactly once.
//!
//! ```text
//! cargo run --release -p gridkv --example order_service
//! ```

#![expect(clippy::print_stdout, reason = "examples print their results")]

use gridkv::{Engine, Error, Handle, OrderedTable, Serde, Table};

#[derive(Debug, serde::Serialize, serde::Deserialize)]
struct Order {
    customer: String,
    item: String,
    count: u32,
    is_shipped: bool,
}

// The hash tag lets the same transactions run in a cluster. A standalone engine does not need it.
const STOCK: Table<String, u32> = Table::new("{shop}:stock");
const ORDERS: Table<u64, Serde<Order>> = Table::new("{shop}:orders");
const BY_CUSTOMER: OrderedTable<(String, u64), ()> = Table::new("{shop}:by-customer");
const SHIPMENTS: &str = "{shop}:shipments";

/// Returns false if the item is sold out. The client chooses `id`, so it can repeat a request safely.
async fn place(store: &Handle, id: u64, order: &Order) -> Result<bool, Error> {
    store
        .transaction(async |tx| {
            if ORDERS.contains_key(&tx, id).await? {
                return Ok(true);
            }
            let stock = STOCK.get(&tx, &order.item).await?.unwrap_or(0);
            let Some(rest) = stock.checked_sub(order.count) else { return Ok(false) };
            STOCK.set(&tx, &order.item, rest).await?;
            ORDERS.set(&tx, id, order).await?;
            BY_CUSTOMER.set(&tx, (&order.customer, id), ()).await?;
            tx.queue(SHIPMENTS).push_value::<u64>(id).await?;
            Ok(true)
        })
        .await
}

/// Ships the next order. If this fails, the job is delivered again after a backoff.
async fn ship(store: &Handle) -> Result<(), Error> {
    let job = store.queue(SHIPMENTS).with_delivery_limit(10).claim().await?;
    let id: u64 = job.value()?;
    store
        .transaction(async |tx| {
            if tx.queue(SHIPMENTS).ack(job.receipt()).await?
                && let Some(Serde(order)) = ORDERS.get(&tx, id).await?
            {
                ORDERS.set(&tx, id, &Order { is_shipped: true, ..order }).await?;
            }
            Ok(())
        })
        .await
}

/// Returns the orders of a customer, the highest ID first.
async fn orders_of(store: &Handle, customer: &str) -> Result<Vec<Order>, Error> {
    store
        .transaction(async |tx| {
            let (mut index, mut orders) = (BY_CUSTOMER.prefix(&tx, customer).rev(), Vec::new());
            while let Some(((_, id), ())) = index.next().await? {
                orders.extend(ORDERS.get(&tx, id).await?.map(|it| it.0));
            }
            Ok(orders)
        })
        .await
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let data = tempfile::tempdir()?;
    let engine = Engine::builder().cores(2).data(data.path()).open()?;
    let store = engine.handle();
    STOCK.set(&store, "tea", 10).await?;

    let mut requests = tokio::task::JoinSet::new();
    for (id, customer) in (1..=8).zip(["ada", "bob"].into_iter().cycle()) {
        let order =
            Order { customer: customer.into(), item: "tea".into(), count: 2, is_shipped: false };
        let store = store.clone();
        requests.spawn(async move { place(&store, id, &order).await });
    }
    let results = requests.join_all().await.into_iter().collect::<Result<Vec<_>, _>>()?;
    assert_eq!(results.iter().filter(|is_placed| **is_placed).count(), 5);
    for _ in 0..5 {
        ship(&store).await?;
    }
    for customer in ["ada", "bob"] {
        for order in orders_of(&store, customer).await? {
            assert!(order.is_shipped);
            println!("{order:?}");
        }
    }
    Ok(engine.shutdown_async().await?)
}
