//! Development: each test has its own store, which leaves nothing behind, and whose changes can be
//! watched.
//!
//! ```text
//! cargo run -p gridkv --example development
//! ```

#![expect(clippy::print_stdout, reason = "an example shows what it does")]

use std::time::Duration;

use gridkv::{Engine, Error, Expiry, Handle, SetOptions};

/// The code under test: a cart that expires when it is not used.
async fn add_to_cart(store: &Handle, user: &str, item: &str) -> Result<(), Error> {
    let cart = format!("cart:{user}");
    store.append(&cart, format!("{item}\n")).await?;
    store.expire(&cart, Expiry::After(Duration::from_secs(1_800))).await?;
    Ok(())
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    // In memory, on one core, beside as many others as there are tests. With `.listen("127.0.0.1:7379".parse()?)` any
    // Redis client can look into it.
    let engine = Engine::builder().storage("memory").cores(1).change_log(1 << 20).open()?;
    let (store, blocking) = (engine.handle(), engine.handle().blocking());
    let mut changes = blocking.changes()?.prefix("cart:");

    futures_lite::future::block_on(async {
        add_to_cart(&store, "ada", "tea").await?;
        add_to_cart(&store, "ada", "cups").await
    })?;
    assert_eq!(blocking.get("cart:ada")?.as_deref(), Some(&b"tea\ncups\n"[..]));
    // A cart that is not used expires. For a test, an expiry that has passed is as good as half an
    // hour.
    let ended = SetOptions::default().with_expiry(Expiry::After(Duration::ZERO));
    blocking.set_with("cart:ada", "tea", ended)?;
    assert_eq!(blocking.get("cart:ada")?, None);

    for _ in 0..5 {
        println!("{:?}", changes.next().ok_or("the engine runs")?);
    }
    engine.shutdown()?;
    Ok(())
}
