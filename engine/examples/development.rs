//! Development: each test gets its own in-memory store, which leaves no files behind and exposes
//! its changes as a stream.
//!
//! ```text
//! cargo run -p gridkv --example development
//! ```

#![expect(clippy::print_stdout, reason = "examples print their results")]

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
    // An in-memory store on one core, so every test can run its own. Add
    // `.listen("127.0.0.1:7379".parse()?)` to inspect it with any Redis client.
    let engine = Engine::builder().storage("memory").cores(1).change_log(1 << 20).open()?;
    let (store, blocking) = (engine.handle(), engine.handle().blocking());
    let mut changes = blocking.iter(store.changes()?.prefix("cart:"))?;

    futures_lite::future::block_on(async {
        add_to_cart(&store, "ada", "tea").await?;
        add_to_cart(&store, "ada", "cups").await
    })?;
    assert_eq!(blocking.get("cart:ada")?.as_deref(), Some(&b"tea\ncups\n"[..]));
    // An unused cart expires. Instead of waiting half an hour, the test sets an expiry that has
    // already passed.
    let expired = SetOptions::default().with_expiry(Expiry::After(Duration::ZERO));
    blocking.set_with("cart:ada", "tea", expired)?;
    assert_eq!(blocking.get("cart:ada")?, None);

    for _ in 0..5 {
        println!("{:?}", changes.next().ok_or("the change stream has ended")?);
    }
    engine.shutdown()?;
    Ok(())
}
