# `make docs` builds the manual into build/site.
site_name: emucoll
site_dir: build/site
strict: true
use_directory_urls: false  # so that the site also opens from the file system
exclude_docs: /tools/
hooks: [docs/tools/site.py]
theme:
  name: readthedocs
  highlightjs: false  # it would be loaded from another site
extra_css: [site.css]
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

nav:
  - Overview: index.md
  - concepts.md
  - Guides:
      - guides/first-steps.md
      - guides/test-your-training-script.md
      - guides/sweep-your-designs.md
      - guides/find-a-bottleneck.md
      - guides/write-a-formation.md
      - guides/write-an-allgather.md
      - guides/run-your-own-code.md
      - guides/test-your-recovery-code.md
      - guides/test-a-change-to-nccl.md
      - guides/gate-pull-requests.md
      - guides/predict-your-start-up.md
      - guides/choose-timeouts.md
      - guides/diagnose-a-failed-job.md
      - guides/use-several-hosts.md
  - Topics:
      - topics/README.md
      - topics/runs.md
      - topics/results.md
      - topics/algorithms.md
      - topics/plans.md
      - topics/programs.md
      - topics/scripts.md
      - topics/files.md
      - topics/real-nccl.md
      - topics/estimates.md
      - topics/profiling.md
      - topics/check-files.md
      - topics/check-base.md
      - topics/projections.md
      - topics/clusters.md
      - topics/process-groups.md
      - topics/fault-tolerance.md
      - topics/job-logs.md
  - Reference:
      - reference/commands.md
      - reference/output.md
      - reference/json.md
      - reference/workloads.md
      - reference/gates.md
      - reference/metrics.md
      - reference/python.md
  - Background:
      - fidelity.md
      - measurements.md
      - architecture.md
      - benchmarks.md
      - contributing.md
      - changelog.md
