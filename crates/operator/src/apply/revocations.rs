//! Makes the next version, without a key that was revoked (INV-20).

use anyhow::{bail, ensure};
use cairn_cli::output;
use cairn_index::FeatureLevel;
use cairn_router::document::Fingerprints;

use super::ApplyArgs;
use super::version::{Content, File, Stored};
use crate::inspect::IndexAccess;

/// Maximum number of revoked keys that an error names.
const KEYS_SHOWN: usize = 10;

/// The version that the `file` or a rollback makes of the `stored` one. `lost` is set if the index may lack revocations, and has the
/// keys that routers know.
pub(super) async fn next_version(
    args: &ApplyArgs,
    index: &IndexAccess,
    file: Option<File>,
    stored: &Stored,
    lost: Option<Fingerprints>,
) -> anyhow::Result<Content> {
    let mut before = stored.content.clone();
    let of_routers = lost.clone().unwrap_or_default();
    before.keys.revoke(&of_routers.revoked);
    let mut next = match file {
        Some(file) => {
            let mut next = file.content(&before.keys)?;
            for tenant in &args.readmit {
                ensure!(
                    next.keys.count(tenant) > 0,
                    "--readmit {tenant}: the file has no key for a tenant of that name"
                );
                next.keys.readmit(tenant);
            }
            check_none_revived(&next)?;
            next.keys.remember_revoked(&before.keys, &of_routers.valid);
            next
        }
        None => {
            ensure!(
                lost.is_none() || args.accept_backup_keys,
                "nothing was changed. The index has a backup's keys, as after a restore, and some may have been revoked since. Apply your \
                 latest file. If you have none, add --accept-backup-keys"
            );
            let earlier = Stored::fetch(index, args.rollback.unwrap_or_default()).await?;
            earlier.content.with_keys_of(&before)?
        }
    };
    if lost.is_some() && stored.version.is_some() {
        next.keys.distrust(&stored.content.keys);
    }

    if stored.level < FeatureLevel::KEYS {
        let remedy = "`cairn status` says what holds that level back";
        ensure!(
            of_routers.revoked.is_empty(),
            "nothing was changed, because routers know of revoked keys, and only feature level {} keeps them; {remedy}",
            FeatureLevel::KEYS.0
        );
        let tenants = next.tenants();
        ensure!(
            tenants.iter().all(|tenant| tenant.keys.is_none()),
            "nothing was changed, because `keys` needs feature level {}; {remedy}",
            FeatureLevel::KEYS.0
        );
        if next.keys.forget_revoked() {
            output::note(format!(
                "warning: below feature level {}, an old key file can bring these revoked keys back; {remedy}",
                FeatureLevel::KEYS.0
            ));
        }
    }
    Ok(next)
}

fn check_none_revived(next: &Content) -> anyhow::Result<()> {
    let revived = next.keys.revived();
    let Some((first, _)) = revived.first() else {
        return Ok(());
    };

    let tenants = next.tenants();
    let shown = revived.iter().take(KEYS_SHOWN).filter_map(|(name, key)| {
        let tenant = tenants.iter().find(|tenant| tenant.name == *name)?;
        Some(format!("{} of tenant {name}", tenant.key_name(key)))
    });
    bail!(
        "nothing was changed, because the file has {}: {}. Your copy is probably outdated. To admit a tenant's revoked keys again, add \
         --readmit {}",
        output::counted(revived.len() as u64, "revoked key"),
        Vec::from_iter(shown).join(", "),
        output::shell_word(first)
    )
}
