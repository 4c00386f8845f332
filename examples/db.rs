//! Writes a key to an embedded database in the directory `data`, and lists it. The README shows this program.

use mainstay_engine::Db;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let db = Db::open("data")?;
    db.put("user/1", "Ada")?; // synced
    for entry in db.prefix("user/") {
        let entry = entry?;
        println!("{} is {}", str::from_utf8(entry.key())?, str::from_utf8(entry.value())?);
    }
    Ok(())
}
