//! A server without the files of tzdata, as in small container images.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;

use anyhow::{Result, ensure};
use waljet_integration::{LIMIT, good, insert, rig, settings, sql_on, until_true};
use waljet_testbed::Pair;

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_knows_no_time_zone_is_set_up_and_read() -> Result<()> {
    let folder = std::env::temp_dir().join(format!("waljet-without-tzdata-{}", fastrand::u64(..)));
    copy_without_zones(&Pair::newest()?.postgres, &folder)?;
    let result = Box::pin(publish(&folder.join("bin"))).await;
    fs::remove_dir_all(folder)?;
    result
}

async fn publish(bin: &Path) -> Result<()> {
    let mut rig = rig(|options| {
        (options.postgres.bin, options.postgres.fresh_initdb) = (bin.to_owned(), true);
        settings(options, &[("timezone", "GMT"), ("log_timezone", "GMT")]);
    })
    .await?;
    ensure!(sql_on(&rig, "SET TimeZone = 'UTC'").await.is_err(), "the server has found tzdata");
    // Here, as in waljet's queries and functions, UTC is an abbreviation, which needs no such file.
    until_true(&rig, "now() AT TIME ZONE 'UTC' = localtimestamp").await?;
    rig.up().await?;
    insert(&rig, 1..=3).await?;
    rig.settle(LIMIT).await?;
    good(&rig).await.map(drop)
}

/// Copies the server, and changes the name of the folder in which it looks for time zones.
fn copy_without_zones(bin: &Path, to: &Path) -> Result<()> {
    let (mut program, name) = (fs::read(bin.join("postgres"))?, b"/zoneinfo\0");
    let places: Vec<usize> = (0..program.len()).filter(|at| program[*at..].starts_with(name)).collect();
    places.into_iter().for_each(|at| program[at + 1] = b'n');
    fs::create_dir_all(to.join("bin"))?;
    fs::write(to.join("bin/postgres"), program)?;
    for own in ["", "bin", "bin/postgres"] {
        fs::set_permissions(to.join(own), fs::Permissions::from_mode(0o755))?;
    }
    for same in ["bin/initdb", "lib", "share"] {
        symlink(bin.join("..").join(same), to.join(same))?;
    }
    Ok(())
}
