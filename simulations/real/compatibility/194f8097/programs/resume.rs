//! Resumes a failed job at a real peer through the client, and reads the details of both jobs.

use axum::http::Method;
use starling::base::JobId;
use starling::model::JobState;
use starling::surface::client::{Client, ClientFailure, Target};
use starling::surface::documents::{
    JobDetails, JobDetailsList, ResultState, ResumeRequest, SubmitDocument, WaitDetails,
};

const FILE: &str = r#"
checkpoint: ./results
retries: 0
run: test -e results/step || { echo 1 >results/step; "$STARLING_BIN" checkpoint commit --wait; exit 1; }
"#;

async fn settled(client: &Client, id: JobId) -> Result<JobDetails, ClientFailure> {
    for _ in 0..20 {
        let WaitDetails { done, job, .. } = client.get(&format!("/v1/jobs/{id}/wait?timeout=5s")).await?;
        if done {
            return Ok(job);
        }
    }
    panic!("job {id} does not end")
}

async fn resume_a_job(target: Target) -> Result<(), ClientFailure> {
    let client = Client::new(target, None, None)?;
    let file = Some(("application/yaml", FILE.into()));
    let first: SubmitDocument = client.send(Method::POST, "/v1/jobs", file).await?;
    assert_eq!(settled(&client, first.id).await?.job.state, JobState::Failed);

    let mut request = ResumeRequest::default();
    request.max_runtime = Some("1h".into());
    let body = Some(("application/json", serde_json::to_vec(&request).unwrap()));
    let path = format!("/v1/jobs/{}/resume", first.id);
    let second: SubmitDocument = client.send(Method::POST, &path, body).await?;
    let JobDetails { job, result, resumes, .. } = settled(&client, second.id).await?;
    assert_eq!(job.state, JobState::Succeeded);
    assert_eq!((result, resumes), (Some(ResultState::Complete), Some(first.id)));

    let JobDetailsList { jobs, .. } = client.get("/v1/jobs").await?;
    assert_eq!(jobs.len(), 2);
    Ok(())
}

#[test]
fn a_program_resumes_a_job() {
    let peer = crate::peer::Peer::fresh();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(resume_a_job(Target::Unix(peer.state.join("api.sock")))).unwrap();
}
