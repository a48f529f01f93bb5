# Redis with its default settings has most keys only in memory, so each of these must let it save.
- { kind: create, who: ann, node: node3 }
- { kind: deploy_new, who: ann, subject: cache }
- { kind: restart, who: ann, subject: cache }
- { kind: update_database, who: ann, subject: cache }
- { kind: archive, who: ann, subject: cache/data }
- { kind: copy_unsaved, who: ann, subject: cache }
- { kind: enable_backups, who: ann }
- { kind: cut_off_and_fail_to_restore, who: ann, subject: cache }
