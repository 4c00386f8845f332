//! A shop that keeps its orders in an embedded database with backups. `docs/guides/embed.md` grows it into a cluster.
//!
//! `embed DIRECTORY REPOSITORY` takes an order for each line of its input. The line `oops` deletes all of them.

use std::error::Error;
use std::time::Duration;

use mainstay_backup::Backups;

fn main() -> Result<(), Box<dyn Error>> {
    let args: Vec<String> = std::env::args().collect();
    let [_, dir, url] = &args[..] else { return Err("usage: embed DIRECTORY REPOSITORY".into()) };
    let (db, backups) = Backups::builder(url).schedule("every 6h").keep("7d, 30 daily").open(dir)?;
    for line in std::io::stdin().lines() {
        let line = line?;
        if line == "oops" {
            db.delete_prefix("order/")?;
        } else {
            db.transaction(|tx| {
                let last: u64 = String::from_utf8(tx.get("last")?.unwrap_or(b"0".into()))?.parse()?;
                tx.put("last", (last + 1).to_string())?;
                tx.put(format!("order/{:06}", last + 1), &line)?;
                Ok::<_, Box<dyn Error>>(())
            })?;
        }
        let lsn = db.snapshot().lsn();
        // Most programs do not wait for this, and only watch `backups.status()`.
        backups.flush(Duration::from_secs(90))?;
        println!("{lsn}: {} orders, backed up", db.prefix("order/").count());
    }
    Ok(backups.close(db)?)
}
