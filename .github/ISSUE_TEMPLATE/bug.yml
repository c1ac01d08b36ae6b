name: Bug report
description: Something does not work as the manual says
body:
  - type: markdown
    attributes:
      value: Remove tokens, invitations and private names from anything that you paste.
  - type: textarea
    id: problem
    attributes:
      label: What happened?
      description: Give the commands that reproduce it, their output, and what you expected instead.
    validations:
      required: true
  - type: textarea
    id: version
    attributes:
      label: Version
      description: The output of `ares version -o json`, and how you installed Ares.
      render: text
    validations:
      required: true
  - type: textarea
    id: doctor
    attributes:
      label: Node checks
      description: The output of `ares doctor -o json` on the affected node, as root if you can.
      render: json
  - type: textarea
    id: logs
    attributes:
      label: Job details and logs
      description: For a job, `ares why JOB` and `ares show JOB`. For a daemon, `journalctl -u ares-agent -u ares-replica`.
      render: text
