import pghistory


def history_context(context):
    return pghistory.context(job=context.job_id)
