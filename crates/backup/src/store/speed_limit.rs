//! [`SpeedLimit`]: the rate at which a store downloads the files of BR's restores.

use std::collections::BTreeMap;
use std::time::Duration;

use base::MonoTime;
use parking_lot::Mutex;
use proto::import_sstpb::SetDownloadSpeedLimitRequest;
use tonic::Status;

const TASKS_MAX: usize = 1024;
const TASK_ID_BYTES_MAX: usize = 256;
const TTL_MAX: Duration = Duration::from_secs(365 * 86_400);

/// A download does not name its restore, so the lowest limit of all restores applies to all downloads together.
#[derive(Default)]
pub struct SpeedLimit {
    /// By task ID.
    limits: Mutex<BTreeMap<String, Limit>>,
    /// Downloads wait one after another. One that is cancelled therefore does not delay the others.
    turn: tokio::sync::Mutex<()>,
}

struct Limit {
    bytes_per_second: u64,
    expires: Option<MonoTime>,
}

impl SpeedLimit {
    /// Sets, renews or removes the limit of one restore.
    pub fn set(&self, now: MonoTime, request: SetDownloadSpeedLimitRequest) -> Result<(), Status> {
        if request.task_id.len() > TASK_ID_BYTES_MAX {
            return Err(Status::invalid_argument(format!("task_id exceeds {TASK_ID_BYTES_MAX} bytes")));
        }
        let mut limits = self.limits.lock();
        limits.retain(|task, limit| *task != request.task_id && limit.applies(now));
        if request.speed_limit == 0 {
            return Ok(());
        }
        if limits.len() >= TASKS_MAX {
            return Err(Status::resource_exhausted(format!(
                "{TASKS_MAX} restores already have a speed limit"
            )));
        }
        let limit = Limit {
            bytes_per_second: request.speed_limit,
            expires: (request.ttl_seconds > 0).then(|| now + Duration::from_secs(request.ttl_seconds).min(TTL_MAX)),
        };
        limits.insert(request.task_id, limit);
        Ok(())
    }

    /// Waits for as long as `bytes` take at the limit. A new limit takes effect within a second.
    pub async fn wait(&self, mut bytes: u64) {
        if bytes == 0 || self.rate(MonoTime::now()).is_none() {
            return;
        }
        let _turn = self.turn.lock().await;
        while bytes > 0
            && let Some(rate) = self.rate(MonoTime::now())
        {
            let part = bytes.min(rate);
            tokio::time::sleep(Duration::from_secs_f64(part as f64 / rate as f64)).await;
            bytes -= part;
        }
    }

    fn rate(&self, now: MonoTime) -> Option<u64> {
        let limits = self.limits.lock();
        let active = limits.values().filter(|limit| limit.applies(now));
        active.map(|limit| limit.bytes_per_second).min()
    }
}

impl Limit {
    fn applies(&self, now: MonoTime) -> bool {
        self.expires.is_none_or(|expires| now < expires)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(limit: &SpeedLimit, task: &str, speed_limit: u64, ttl_seconds: u64) -> Result<(), Status> {
        let request = SetDownloadSpeedLimitRequest {
            task_id: task.to_owned(),
            speed_limit,
            ttl_seconds,
        };
        limit.set(MonoTime(0), request)
    }

    #[test]
    fn the_lowest_limit_applies_until_it_expires_or_is_removed() {
        let limit = SpeedLimit::default();
        let rate_at = |seconds| limit.rate(MonoTime(0) + Duration::from_secs(seconds));
        for (task, rate, ttl) in [("", 300, 0), ("a", 100, 10), ("b", 200, u64::MAX)] {
            set(&limit, task, rate, ttl).unwrap();
        }
        assert_eq!([rate_at(9), rate_at(10), rate_at(1 << 30)], [Some(100), Some(200), Some(300)]);
        set(&limit, "a", 0, 10).unwrap();
        assert_eq!(rate_at(0), Some(200));
        set(&limit, "", 0, 0).unwrap();
        assert_eq!(rate_at(1 << 30), None);
    }

    #[test]
    fn tasks_are_limited_but_can_always_renew() {
        let limit = SpeedLimit::default();
        (0..TASKS_MAX).for_each(|task| set(&limit, &task.to_string(), 1, 0).unwrap());
        assert!(set(&limit, "one more", 1, 0).is_err());
        set(&limit, "7", 2, 0).unwrap();
        assert!(set(&limit, &"x".repeat(TASK_ID_BYTES_MAX + 1), 0, 0).is_err());
    }

    #[tokio::test]
    async fn downloads_share_the_limit_and_continue_when_it_is_removed() {
        let (limit, started) = (SpeedLimit::default(), MonoTime::now());
        set(&limit, "", 1000, 0).unwrap();
        tokio::join!(limit.wait(30), limit.wait(30));
        assert!(MonoTime::now().since(started) >= Duration::from_millis(60));
        tokio::join!(biased; limit.wait(u64::MAX), async { set(&limit, "", 0, 0).unwrap() });
    }
}
