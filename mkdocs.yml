# `mkdocs serve` shows the manual, and `mkdocs build` writes it to build/site.
site_name: raftdoc
site_description: A JSON document database that replicates every write with Raft
site_dir: build/site
strict: true
theme:
  name: readthedocs
  highlightjs: false # It would be loaded from another host.
hooks:
  - tests/docs/site_links.py
markdown_extensions:
  - toc:
      permalink: true
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

nav:
  - Overview: index.md
  - Guide:
      - guide/start.md
      - guide/concepts.md
      - guide/folders.md
      - guide/python.md
      - guide/migrations.md
      - guide/queries.md
      - guide/tables.md
      - guide/from-mongodb.md
      - guide/transactions.md
      - guide/reports.md
      - guide/search.md
      - guide/languages.md
      - guide/search-box.md
      - guide/vectors.md
      - guide/geo.md
      - guide/changes.md
      - guide/history.md
      - guide/files.md
      - guide/web.md
      - guide/rules.md
      - guide/import-export.md
      - guide/one-customer.md
      - guide/sharding.md
      - guide/splitting.md
      - guide/regions.md
      - guide/shell.md
      - guide/admin-page.md
      - guide/glossary.md
  - Operate:
      - operate/cluster.md
      - operate/deploy.md
      - operate/sizing.md
      - operate/cores.md
      - operate/systems.md
      - operate/security.md
      - operate/monitoring.md
      - operate/tenants.md
      - operate/tracing.md
      - operate/backup.md
      - operate/copy.md
      - operate/recovery.md
      - operate/upgrading.md
  - Reference:
      - reference/limitations.md
      - reference/limits.md
      - reference/errors.md
      - reference/commands.md
      - reference/settings.md
      - reference/metrics.md
      - reference/python-client.md
      - reference/file-formats.md
      - reference/backup-format.md
  - Queries:
      - reference/query.md
      - reference/aggregation.md
      - reference/indexes.md
      - reference/collations.md
      - reference/schemas.md
      - reference/collections.md
  - HTTP API:
      - Overview: reference/http.md
      - Documents: reference/http-documents.md
      - Queries: reference/http-queries.md
      - Updates and bulks: reference/http-writes.md
      - Transactions: reference/http-transactions.md
      - Read consistency: reference/http-consistency.md
      - Idempotency keys: reference/http-idempotency.md
      - Change feeds: reference/http-changes.md
      - Live queries: reference/http-live.md
      - Files: reference/http-files.md
      - Databases and collections: reference/http-databases.md
      - Users and access: reference/http-access.md
      - Cluster: reference/http-cluster.md
      - Diagnostics: reference/http-diagnostics.md
  - MongoDB:
      - Compatibility: reference/mongodb.md
      - Connections and failover: reference/mongodb-connections.md
      - Transactions: reference/mongodb-transactions.md
      - Change streams: reference/mongodb-change-streams.md
      - Query language differences: reference/mongodb-differences.md
  - Internals:
      - internals/architecture.md
      - internals/mechanisms.md
      - internals/scheduling.md
      - internals/consensus.md
      - internals/storage.md
      - internals/testing.md
      - internals/simulator.md
      - internals/performance.md
      - internals/benchmarking.md
      - internals/contributing.md
