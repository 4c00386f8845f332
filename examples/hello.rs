//! Writes a key and reads it back, at the nodes in `MAINSTAY_ENDPOINTS`. The README shows this program.

use mainstay_client::Client;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = Client::connect(std::env::var("MAINSTAY_ENDPOINTS")?.split(','))?;
    let written = client.put("user/1", "Ada").await?; // finds the primary, and retries through a failover
    let entry = client.get("user/1").await?.ok_or("not found")?;
    println!("{} is {} at LSN {}", String::from_utf8(entry.value)?, written.level(), written.lsn);
    Ok(())
}
