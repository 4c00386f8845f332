//! Holds a lock until its input ends: `lock KEY ENDPOINT...`

use std::time::Duration;

use mainstay_client::{Client, Error};
use tokio::sync::oneshot;

const TTL: Duration = Duration::from_secs(10);

#[tokio::main]
async fn main() -> Result<(), Error> {
    let mut args = std::env::args().skip(1);
    let key = args.next().unwrap_or_default();
    let client = Client::connect(args)?;
    let lock = if let Some(lock) = client.try_lock(key.as_str(), TTL).await? {
        lock
    } else {
        println!("waiting");
        client.lock(key, TTL).await?
    };
    println!("holding with token {}", lock.token());

    let (end, ended) = oneshot::channel();
    #[expect(clippy::disallowed_methods, reason = "the runtime would wait for a blocked read when the program ends")]
    std::thread::spawn(move || end.send(std::io::stdin().lines().map_while(Result::ok).count()));
    tokio::select! {
        _ = ended => {}
        () = lock.lost() => println!("lost the lock"),
    }
    lock.unlock().await
}
