//! Which calls a lock fences.
//!
//! In a lock's block or a leader's work, clients and commands send the lock with each call that
//! starts something, so that a former holder starts nothing. Such a call has the field
//! `require_locks`, as the writes of keys have. The table has no default: a new call must choose.

use tenure_wire::tenure::v1;

use crate::entry::calls::Call;

impl Call {
    /// Removes the locks that the call requires. They enter the log as a condition of its
    /// transaction, which every cluster version can check.
    pub fn take_required_locks(&mut self) -> Vec<v1::RequireLock> {
        self.required_locks().map(std::mem::take).unwrap_or_default()
    }

    /// `None` if the call is not fenced.
    fn required_locks(&mut self) -> Option<&mut Vec<v1::RequireLock>> {
        match self {
            Self::CounterAdd(it) => Some(&mut it.require_locks),
            Self::CounterSet(it) => Some(&mut it.require_locks),
            Self::CounterDelete(it) => Some(&mut it.require_locks),
            Self::SequenceNext(it) => Some(&mut it.require_locks),
            Self::ConfigPublish(it) => Some(&mut it.require_locks),
            Self::ConfigRollback(it) => Some(&mut it.require_locks),
            Self::ConfigSetSchema(it) => Some(&mut it.require_locks),
            Self::ConfigStage(it) => Some(&mut it.require_locks),
            Self::ConfigPromote(it) => Some(&mut it.require_locks),
            Self::ConfigAbort(it) => Some(&mut it.require_locks),
            Self::ConfigDelete(it) => Some(&mut it.require_locks),

            // Clients fence these two only if they have no key.
            Self::JobEnqueue(it) => Some(&mut it.require_locks),
            Self::Reserve(it) => Some(&mut it.require_locks),

            // These have a key, so a former holder cannot repeat anything.
            Self::IdempotencyBegin(_) | Self::IdempotencyOnce(_) | Self::JobSend(_) => None,

            // These renew work, record its outcome or give something back, which must still
            // happen after a loss.
            Self::IdempotencyHeartbeat(_)
            | Self::IdempotencyComplete(_)
            | Self::IdempotencyFail(_)
            | Self::IdempotencyCancelWait(_)
            | Self::PoolReturn(_)
            | Self::PoolRestock(_)
            | Self::ReservationConfirm(_)
            | Self::ReservationCancel(_)
            | Self::ReservationExtend(_)
            | Self::ReservationCancelWait(_)
            | Self::JobAck(_)
            | Self::JobNack(_)
            | Self::JobRelease(_)
            | Self::JobHeartbeat(_)
            | Self::JobCancel(_)
            | Self::JobWait(_)
            | Self::JobPatch(_)
            | Self::JobRetire(_)
            | Self::StepOutcome(_)
            | Self::QueueCancelWait(_)
            | Self::CrashReport(_) => None,

            // These have leases and tokens of their own.
            Self::JobReceive(_)
            | Self::ServiceRegister(_)
            | Self::ServiceDeregister(_)
            | Self::ServiceHeartbeat(_)
            | Self::LockAcquire(_)
            | Self::LockRelease(_)
            | Self::LockPublish(_)
            | Self::LockAcquireMany(_)
            | Self::LockCancelWait(_)
            | Self::LockForceRelease(_)
            | Self::LockResize(_) => None,

            // These are set-up and administration.
            Self::PoolCreate(_)
            | Self::PoolResize(_)
            | Self::PoolDelete(_)
            | Self::IdempotencyReconcile(_)
            | Self::IdempotencyDelete(_)
            | Self::ServiceDrain(_)
            | Self::ServiceGuard(_)
            | Self::SchedulePut(_)
            | Self::ScheduleDelete(_)
            | Self::SchedulePause(_)
            | Self::ScheduleResume(_)
            | Self::ScheduleRun(_)
            | Self::PoolConfigure(_)
            | Self::ScheduleDismiss(_)
            | Self::CrashDismiss(_)
            | Self::JobRedrive(_)
            | Self::JobPurge(_)
            | Self::QueueConfigure(_)
            | Self::JobRunNow(_)
            | Self::AccessEnable(_)
            | Self::AccessDisable(_)
            | Self::UserAdd(_)
            | Self::UserDelete(_)
            | Self::UserSetPassword(_)
            | Self::UserGrant(_)
            | Self::UserRevoke(_)
            | Self::RoleAdd(_)
            | Self::RoleDelete(_)
            | Self::RoleGrant(_)
            | Self::RoleRevoke(_)
            | Self::NamespaceCreate(_)
            | Self::NamespaceConfigure(_)
            | Self::NamespaceDelete(_)
            | Self::ZnodeDelete(_)
            | Self::BackupReport(_)
            | Self::BackupForget(_)
            | Self::RestoreConfigure(_)
            | Self::BackupReportFork(_)
            | Self::BackupAcceptLoss(_)
            | Self::BackupMarkDone(_) => None,
        }
    }
}
