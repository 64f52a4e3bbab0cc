//! Counts the units of a pool that belong to no listed sale, for a return without a key.
//!
//! Sales move to record files and to the record store, which rules never read. So the member lists
//! them before the log, and the rule checks that the count is still right.

use tenure_machine::{
    Call, Feature, LoggedCall, NamespaceId, Op, Pool, Query, QueryReply, RequestId, ServerInput,
    Txn, UnlistedUnits,
};
use tenure_runtime::driver::handle::{Request, with_query_context};
use tenure_runtime::{Consistency, Context};
use tenure_wire::tenure::v1;

use crate::sessions::query;
use crate::{ApiError, PendingState, Plan, ResponseEncoder, records};

const SALES_PER_PAGE: u32 = 1_000;

pub(crate) fn plan_keyless_return(
    context: &Context,
    namespace: NamespaceId,
    request: Option<RequestId>,
    call: v1::PoolReturnRequest,
) -> Plan {
    let context = context.clone();
    Plan::Pending(Box::pin(async move {
        // Even without a count, the call goes to the log: it may be a retry, which gets its reply.
        let count = count_if_needed(&context, namespace, &call).await.unwrap_or_default();
        let server_input = count.map_or(ServerInput::Nothing, ServerInput::Unlisted);

        let op = Op::Call(Box::new(LoggedCall { call: Call::PoolReturn(call), server_input }));
        let txn = Txn { namespace, request, ..Txn::of(op) };
        Ok(Plan::Ready(Request::Write(txn), ResponseEncoder::Change(PendingState::Empty)))
    }))
}

/// Lists the sales, unless the pool's own counts decide the return.
async fn count_if_needed(
    context: &Context,
    namespace: NamespaceId,
    call: &v1::PoolReturnRequest,
) -> Result<Option<UnlistedUnits>, ApiError> {
    let (name, quantity) = (call.name.clone(), call.quantity);
    let start = query(context, Consistency::Linearizable, move |view| {
        let pool = view.machine.object::<Pool>(namespace, name.as_bytes())?;
        let is_open = pool.unlisted < quantity && quantity <= pool.confirmed;
        (is_open && view.machine.has(Feature::UnlistedReturns)).then(|| view.machine.revision())
    });
    let Some(at) = start.await? else { return Ok(None) };

    let name = call.name.clone();
    let mut list = v1::PoolSalesRequest { name, limit: Some(SALES_PER_PAGE), ..Default::default() };
    loop {
        let request = Query::PoolSales(list.clone());
        let read = query(context, Consistency::Stale, move |view| {
            (with_query_context(view, namespace, |state| request.run(state)), request)
        });
        let (found, request) = read.await?;
        let reply = records::complete(context, namespace, &request, found).await?;

        let QueryReply::PoolSales(page) = reply else { return Ok(None) };

        // A sale that is too large for its record may own any of the units.
        if page.sales.iter().any(|sale| sale.quantity == 0 && sale.state == "confirmed") {
            return Ok(Some(UnlistedUnits { units: 0, at }));
        }
        if page.next.is_empty() {
            return Ok(Some(UnlistedUnits { units: page.unlisted.try_into().unwrap_or(0), at }));
        }
        list.after = page.next;
    }
}
