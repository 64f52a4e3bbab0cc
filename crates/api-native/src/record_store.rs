//! The operator's calls about the record store.

use tenure_machine::{Kind, Op, RuleError, StoreOp, Txn};
use tenure_runtime::record_store::{self, StoreError};
use tenure_runtime::{Consistency, Context};
use tenure_wire::tenure::v1::{self, RecordStoreStatus};

use crate::errors::{self, CallKind};
use crate::members::{after_change, failed, rejected};
use crate::sessions::{native_unary, query};
use crate::{ApiError, Routes, to_error};

pub(crate) fn mount(router: &mut Routes<'_>, context: &Context) {
    native_unary(router, context, "/tenure.v1.RecordStore/Get", get);
    native_unary(router, context, "/tenure.v1.RecordStore/Claim", claim);
    native_unary(router, context, "/tenure.v1.RecordStore/Detach", detach);
}

async fn check_permission(context: &Context) -> Result<(), ApiError> {
    query(context, Consistency::Linearizable, |view| {
        view.machine.may_manage(view.principal, Kind::Members)
    })
    .await?
    .map_err(to_error)
}

async fn status(context: &Context) -> Result<RecordStoreStatus, ApiError> {
    record_store::status(context)
        .await
        .map_err(|failure| Box::new(errors::from_request_error(&failure, CallKind::Read)))
}

async fn get(
    context: Context,
    _: v1::RecordStoreGetRequest,
) -> Result<RecordStoreStatus, ApiError> {
    check_permission(&context)
        .await
        .map_err(|error| v1::Error { outcome: v1::Outcome::None.into(), ..*error })?;
    status(&context).await
}

async fn claim(
    context: Context,
    request: v1::RecordStoreClaimRequest,
) -> Result<RecordStoreStatus, ApiError> {
    check_permission(&context).await?;
    // A caller that leaves must not stop the claim between the database and the log.
    let handle = context.handle.clone();
    let claimed =
        tokio::spawn(async move { record_store::claim(&handle, request.accept_loss).await }).await;
    match claimed.unwrap_or(Err(tenure_runtime::driver::handle::RequestError::Unknown.into())) {
        Ok(claimed) => claimed.map_err(to_error)?,
        Err(StoreError::Store(cause)) => {
            return Err(to_error(RuleError::store_unavailable(&cause)));
        }
        Err(StoreError::Cluster(failure)) => return Err(failed(&failure)),
    }
    after_change(status(&context).await)
}

async fn detach(
    context: Context,
    request: v1::RecordStoreDetachRequest,
) -> Result<RecordStoreStatus, ApiError> {
    let txn = Txn::of(Op::Store(StoreOp::Detach { accept_loss: request.accept_loss }));
    let reply = context.write(txn).await.map_err(|failure| failed(&failure))?;
    reply.result.map_err(|rejection| rejected(&context, &rejection))?;
    after_change(status(&context).await)
}
