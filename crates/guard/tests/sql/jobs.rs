//! Workers that die at any point of a job: each job takes effect once, and none is lost.

use std::time::Duration;

use tenure_client::{Client, ClientOptions, NewJob, v1};
use tenure_guard::Tx;

use crate::servers::{TestDialect, home, pool, tenure};
use crate::worker::{Worker, pause_at};
use crate::{LIMIT, tests, wait_for};

tests! {
    a_worker_dies_at_each_point_of_a_job: postgres mysql sqlite;
}

/// The points where a worker may die.
const POINTS: [&str; 5] = ["received", "marked", "written", "committed", "acknowledged"];

/// A worker that processes jobs. It pauses at a given point, to be killed there.
pub(crate) async fn work<DB: TestDialect>(url: &str, endpoint: &str, pause: &str) {
    let pool = pool::<DB>(url).await;
    let client = Client::with_options([endpoint], ClientOptions::default().timeout(LIMIT)).unwrap();
    let reach = |point| {
        if point == pause {
            pause_at("reached")
        }
    };
    // Use a short visibility timeout only for a job that will not be acknowledged and must be
    // redelivered.
    let acknowledges = ["acknowledged", "never"].contains(&pause);
    let visibility = Duration::from_secs(if acknowledges { 3_600 } else { 2 });
    loop {
        let receive = client.queue("work").receive().visibility(visibility);
        let jobs = receive.wait(Duration::from_secs(20)).await.unwrap();
        let Some(job) = jobs.first() else { continue };
        reach("received");
        let mut tx = Tx::begin(&pool).await.unwrap();
        // The payload identifies the job. Its id would work too.
        let name = job.payload_str().unwrap();
        let is_first = tx.once(name).await.unwrap();
        reach("marked");
        if is_first {
            DB::execute(&mut tx, format!("insert into effect values ('{name}')").leak(), &[])
                .await
                .unwrap();
        }
        reach("written");
        tx.commit().await.unwrap();
        reach("committed");
        job.ack().await.unwrap();
        reach("acknowledged");
    }
}

async fn a_worker_dies_at_each_point_of_a_job<DB: TestDialect>() {
    let home = home::<DB>().await;
    let mut line = home.connect().await;
    line.run("create table effect (job varchar(20))").await;
    let tenure = tenure().await;
    let names: Vec<String> = (0..20).map(|number| format!("job {number:02}")).collect();
    tenure
        .client
        .queue("work")
        .enqueue_all(names.iter().map(|name| NewJob::new(name.as_str())))
        .await
        .unwrap();
    let start = |point| Worker::start(&["works", DB::KIND, &home.url, &tenure.endpoint, point]);
    for point in POINTS {
        // Dropping a worker kills it like `kill -9`.
        start(point).expect_line("reached");
    }
    let _survivor = start("never");
    wait_for("all jobs to be done", async || {
        let request = v1::QueueGetRequest { name: "work".to_owned(), ..Default::default() };
        tenure.client.read(request).await.unwrap().queue.unwrap().done == names.len() as u64
    })
    .await;
    assert_eq!(line.query_column("select job from effect order by job").await, names);
}
