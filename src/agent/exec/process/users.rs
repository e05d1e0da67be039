//! User and group names, from `/etc/passwd` and `/etc/group`.

use std::{fs, io};

use super::spawn::UserIds;

const FILE_BYTES_MAX: u64 = 16 << 20;

/// The contents of `/etc/passwd` and `/etc/group`.
pub(crate) struct Users {
    /// Lines of `name:password:uid:gid:...`.
    passwd: String,
    /// Lines of `name:password:gid:member,member`.
    group: String,
}

impl Users {
    pub(crate) fn read() -> io::Result<Users> {
        Ok(Users {
            passwd: read("/etc/passwd")?,
            group: read("/etc/group")?,
        })
    }

    /// Resolves `user` (`name|uid[:group|gid]`) and the additional `groups`.
    pub(crate) fn ids(&self, user: &str, groups: &[String]) -> Result<UserIds, String> {
        let (user, group) = match user.split_once(':') {
            Some((user, group)) => (user, Some(group)),
            None => (user, None),
        };
        let number = |text: &str| text.parse::<u32>().ok();
        let entry = entries(&self.passwd).find_map(|fields| match fields[..] {
            [name, _, uid, gid, ..] if name == user || uid == user => {
                Some((number(uid), number(gid), name))
            }
            _ => None,
        });
        // A numeric user need not be listed. As in Docker, its group defaults to root.
        let (uid, primary_gid, name) = entry.unwrap_or((number(user), Some(0), ""));
        let uid = uid.ok_or_else(|| format!("unknown user {user}"))?;
        let gid = match group {
            Some(group) => self.gid(group)?,
            None => primary_gid.unwrap_or(0),
        };
        let mut gids = vec![gid];
        // An explicit group replaces the user's group memberships.
        if group.is_none() && !name.is_empty() {
            gids.extend(self.groups_of(name));
        }
        for group in groups {
            gids.push(self.gid(group)?);
        }
        // The kernel reads `u32::MAX` as "leave unchanged", so the task would keep running as root.
        if uid == u32::MAX || gids.contains(&u32::MAX) {
            return Err(format!("invalid user or group ID {}", u32::MAX));
        }
        gids.sort_unstable();
        gids.dedup();
        Ok(UserIds {
            uid,
            gid,
            groups: gids,
        })
    }

    /// Resolves a group name or number.
    fn gid(&self, group: &str) -> Result<u32, String> {
        entries(&self.group)
            .find(|fields| fields.len() >= 3 && fields[0] == group)
            .and_then(|fields| fields[2].parse().ok())
            .or_else(|| group.parse().ok())
            .ok_or_else(|| format!("unknown group {group}"))
    }

    /// Returns the IDs of the groups that list `user` as a member.
    fn groups_of(&self, user: &str) -> Vec<u32> {
        entries(&self.group)
            .filter(|fields| fields.len() >= 4 && fields[3].split(',').any(|member| member == user))
            .filter_map(|fields| fields[2].parse().ok())
            .collect()
    }
}

/// Splits each line of a file into its fields.
fn entries(text: &str) -> impl Iterator<Item = Vec<&str>> {
    text.lines().map(|line| line.split(':').collect())
}

fn read(path: &str) -> io::Result<String> {
    use std::io::Read as _;
    let mut text = Vec::new();
    fs::File::open(path)?
        .take(FILE_BYTES_MAX)
        .read_to_end(&mut text)?;
    Ok(String::from_utf8_lossy(&text).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn users() -> Users {
        Users {
            passwd: "root:x:0:0:root:/root:/bin/bash\nweb:x:33:34::/srv:/bin/false\n".to_owned(),
            group: "root:x:0:\nwww:x:34:\nlog:x:4:web,other\nssl:x:5:other\n".to_owned(),
        }
    }

    fn ids(uid: u32, gid: u32, groups: &[u32]) -> UserIds {
        UserIds {
            uid,
            gid,
            groups: groups.to_vec(),
        }
    }

    #[test]
    fn users_and_groups_resolve_by_name_or_number() {
        let users = users();
        assert_eq!(users.ids("web", &[]), Ok(ids(33, 34, &[4, 34])));
        assert_eq!(users.ids("33", &[]), Ok(ids(33, 34, &[4, 34])));
        assert_eq!(users.ids("web:ssl", &[]), Ok(ids(33, 5, &[5])));
        assert_eq!(users.ids("1000:1000", &[]), Ok(ids(1000, 1000, &[1000])));
        assert_eq!(users.ids("1000", &[]), Ok(ids(1000, 0, &[0])));
        assert_eq!(
            users.ids("root", &["ssl".to_owned(), "77".to_owned()]),
            Ok(ids(0, 0, &[0, 5, 77]))
        );
    }

    #[test]
    fn unknown_names_are_errors() {
        assert_eq!(
            users().ids("nobody", &[]),
            Err("unknown user nobody".to_owned())
        );
        assert_eq!(users().ids("web:x", &[]), Err("unknown group x".to_owned()));
        assert_eq!(users().ids("", &[]), Err("unknown user ".to_owned()));
    }
}
