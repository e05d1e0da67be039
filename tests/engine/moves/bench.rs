//! The time and memory of a move, beside `tar` through the same ssh. `make bench-docker-api` runs this on a
//! release build.

use std::time::Instant;

use super::{Site, available};
use crate::harness::scaled;

const MEGABYTES: usize = 2000;
const RUNS: usize = 3;

#[test]
#[ignore = "benchmark: make bench-docker-api"]
fn move_beside_tar() {
    if !available() {
        return;
    }
    let site = Site::start(1);
    site.start_app("");
    let time = |script: &str| {
        site.sh("sync");
        let started = Instant::now();
        let output = site.sh(script);
        (started.elapsed().as_secs_f64(), output)
    };

    // The data lies with the service, which goes back and forth between the workers.
    let mut hosts = ["host1", "host2"].map(|name| site.on(name));
    let megabytes = scaled(MEGABYTES);
    println!("FILES  MOVE  TAR AND ONE READ  RATIO  PEAK MEMORY");
    for files in [8, scaled(100_000)] {
        let path = "docker volume inspect -f {{.Mountpoint}} data";
        hosts[0].sh(&format!(
            "cd $({path}); rm -rf bulk; mkdir bulk
             head -c {megabytes}000000 /dev/urandom | split -a 6 -b {} - bulk/",
            megabytes * 1_000_000 / files
        ));

        for _ in 0..RUNS {
            let [from, to] = hosts.map(|it| it.host.ip);
            let (source, copy) = (hosts[0].sh(path), site.shared("copy").display().to_string());
            let (tar, _) = time(&format!(
                "mkdir {copy}; ssh {from} tar -cC {source}/bulk . | ssh {to} 'tar -xC {copy}; sync'
                 ssh {to} tar -cC {copy} . | wc -c"
            ));
            hosts[1].sh(&format!(
                "rm -r {copy}; docker ps -aq | xargs -r docker rm; docker volume rm -f data"
            ));

            let (moved, peak_kb) = time(&format!(
                "swarmctl service move -y app {} >/dev/null &
                 while peak=$(grep VmHWM /proc/$!/status 2>/dev/null); do last=$peak; sleep 0.1; done
                 wait $!; echo $last | tr -dc 0-9",
                hosts[1].host.name
            ));
            let peak = peak_kb.parse::<u64>().unwrap() / 1024;
            println!(
                "{files}  {moved:.1} s  {tar:.1} s  {:.2}  {peak} MB",
                moved / tar
            );
            hosts.reverse();
        }
    }
    site.assert_app_is_whole_on(&hosts[0].host.name);
}
