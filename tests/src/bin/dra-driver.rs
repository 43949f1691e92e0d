//! A driver for tests, whose devices pods get by ResourceClaims. The test publishes the ResourceSlice.
//!
//! `dra-driver NAME REGISTRATION ENDPOINT DATA`: its name, the sockets by which it registers and where it serves, and a directory, where
//! each call is a line in the file `calls`.

use std::sync::Arc;

use skep_pods_devices::core::dra_plugin::{
    ClaimedDevice, PrepareRequest, PrepareResponse, PrepareResult, UnprepareRequest, UnprepareResponse,
    UnprepareResult,
};
use skep_pods_plugins::grpc::rpc::{Call, Empty};
use skep_pods_plugins::grpc::{self, HttpRequest, HttpResponse, unary};
use skep_pods_plugins::messages::{InfoRequest, RegistrationStatus};
use skep_tests::drivers::Driver;
use tonic::Status;

fn main() -> anyhow::Result<()> {
    Driver::run(respond)
}

async fn respond(driver: Arc<Driver>, request: HttpRequest) -> HttpResponse {
    match request.uri().path() {
        InfoRequest::PATH => {
            unary(request, move |_: InfoRequest| Ok(driver.plugin("DRAPlugin", "v1.DRAPlugin"))).await
        }
        RegistrationStatus::PATH => {
            unary(request, move |status: RegistrationStatus| {
                driver.log(&format!("registered {}", status.plugin_registered))?;
                Ok(Empty {})
            })
            .await
        }
        PrepareRequest::PATH => unary(request, move |claims: PrepareRequest| prepare(&driver, claims)).await,
        UnprepareRequest::PATH => {
            unary(request, move |claims: UnprepareRequest| unprepare(&driver, claims)).await
        }
        _ => grpc::unknown(&request),
    }
}

fn prepare(driver: &Driver, request: PrepareRequest) -> Result<PrepareResponse, Status> {
    let mut answer = PrepareResponse::default();
    for claim in request.claims {
        driver.log(&format!("prepare {}", claim.name))?;
        // Without CDI devices, which not every container runtime supports.
        let device = ClaimedDevice { pool: "all".into(), device: "one".into(), ..ClaimedDevice::default() };
        answer.claims.insert(claim.uid, PrepareResult { devices: vec![device], error: String::new() });
    }
    Ok(answer)
}

fn unprepare(driver: &Driver, request: UnprepareRequest) -> Result<UnprepareResponse, Status> {
    let mut answer = UnprepareResponse::default();
    for claim in request.claims {
        driver.log(&format!("unprepare {}", claim.name))?;
        answer.claims.insert(claim.uid, UnprepareResult::default());
    }
    Ok(answer)
}
