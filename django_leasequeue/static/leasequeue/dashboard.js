// Refreshes the dashboard by periodically fetching and replacing its dynamic region.
// The page also works without JavaScript, through its Reload link.
"use strict";
(() => {
    const region = document.getElementById("leasequeue-region");
    const status = document.getElementById("leasequeue-refresh-status");
    const toggle = document.getElementById("leasequeue-toggle");
    const reload = document.getElementById("leasequeue-reload");
    if (!region || !status || !toggle || !reload) {
        return;
    }

    const intervalMs = Number(region.dataset.every) * 1000;
    const maxIntervalMs = 60000; // The limit of the backoff while the server is unreachable.
    const requestTimeoutMs = 20000;
    let timer = null;
    let activeRequest = null; // The AbortController of the request in progress.
    let stopped = false; // The user stopped refreshing, or the server denied access.
    let leaving = false; // A form was submitted, so the page is about to unload.
    let failures = 0;
    let lastDurationMs = 0;

    function showStatus(text) {
        // Skip unchanged text, so that screen readers don't announce it again.
        if (status.textContent !== text) {
            status.textContent = text;
        }
    }

    function scheduleRefresh() {
        clearTimeout(timer);
        timer = null;
        if (!stopped && !leaving && !document.hidden) {
            timer = setTimeout(refresh, Math.min(Math.max(intervalMs, 10 * lastDurationMs) * 2 ** failures, maxIntervalMs));
        }
    }

    function isUserInteracting() {
        // A refresh would discard a text selection or a click in progress.
        const selection = document.getSelection();
        const hasSelection = selection && !selection.isCollapsed && region.contains(selection.anchorNode);
        return hasSelection || region.querySelector("a:active, button:active, summary:active") !== null;
    }

    function findByKey(key) {
        return [...region.querySelectorAll("[data-key]")].find((element) => element.dataset.key === key);
    }

    function replaceRegion(html) {
        const focused = region.contains(document.activeElement)
            ? document.activeElement.dataset.key
            : undefined;
        const open = [...region.querySelectorAll("details[open][data-key]")].map((element) => element.dataset.key);
        const scrolled = [...region.querySelectorAll("[data-key]")]
            .filter((element) => element.scrollLeft)
            .map((element) => [element.dataset.key, element.scrollLeft]);
        // Keep the first visible element in place, even if the content above it grows.
        const anchor = window.scrollY > 0
            ? [...region.querySelectorAll("[data-key]")].find((element) => element.getBoundingClientRect().top >= 0)
            : undefined;
        const top = anchor && anchor.getBoundingClientRect().top;

        const newDocument = new DOMParser().parseFromString(html, "text/html");
        region.replaceChildren(...newDocument.body.childNodes);

        open.forEach((key) => {
            const element = findByKey(key);
            if (element) {
                element.open = true;
            }
        });
        scrolled.forEach(([key, left]) => {
            const element = findByKey(key);
            if (element) {
                element.scrollLeft = left;
            }
        });
        const newAnchor = anchor && findByKey(anchor.dataset.key);
        if (newAnchor) {
            window.scrollBy(0, newAnchor.getBoundingClientRect().top - top);
        }
        const toFocus = focused === undefined ? null : findByKey(focused);
        if (toFocus) {
            toFocus.focus({preventScroll: true});
        }
    }

    function onSuccess() {
        failures = 0;
        document.body.classList.remove("leasequeue-stale");
        showStatus(stopped ? status.dataset.stopped : "");
    }

    function onFailure(text) {
        failures += 1;
        document.body.classList.add("leasequeue-stale");
        showStatus(text);
    }

    async function refresh() {
        clearTimeout(timer);
        timer = null;
        if (activeRequest || leaving) {
            return;
        }
        if (isUserInteracting()) {
            scheduleRefresh();
            return;
        }
        const controller = new AbortController();
        activeRequest = controller;
        const startedAt = performance.now();
        const timeoutId = setTimeout(() => controller.abort(), requestTimeoutMs);
        try {
            const response = await fetch(region.dataset.url, {
                credentials: "same-origin",
                redirect: "manual", // Don't follow a redirect to the login page.
                signal: controller.signal,
            });
            if (response.type === "opaqueredirect" || response.status === 403 || response.status === 404) {
                stop();
                onFailure(status.dataset.refused);
            } else if (!response.ok) {
                onFailure(status.dataset.unreachable);
            } else {
                const html = await response.text();
                if (!leaving && !controller.signal.aborted) {
                    replaceRegion(html);
                    onSuccess();
                }
            }
        } catch {
            if (!leaving && controller.signal.reason !== "stopped") {
                onFailure(status.dataset.unreachable);
            }
        } finally {
            clearTimeout(timeoutId);
            lastDurationMs = performance.now() - startedAt; // Slow responses lengthen the interval.
            activeRequest = null;
            scheduleRefresh();
        }
    }

    function updateToggleLabel() {
        toggle.textContent = stopped ? toggle.dataset.start : toggle.dataset.stop;
    }

    function stop() {
        stopped = true;
        clearTimeout(timer);
        timer = null;
        if (activeRequest) {
            activeRequest.abort("stopped"); // A late response must not update the page.
        }
        updateToggleLabel();
    }

    toggle.addEventListener("click", () => {
        if (stopped) {
            stopped = false;
            updateToggleLabel();
            refresh();
        } else {
            stop();
            showStatus(status.dataset.stopped);
        }
    });
    reload.addEventListener("click", (event) => {
        // Handle only plain clicks. After a failure, reload the whole page, which can show the login form.
        if (event.button === 0 && !event.ctrlKey && !event.metaKey && !event.shiftKey && failures === 0) {
            event.preventDefault();
            refresh();
        }
    });
    region.addEventListener("submit", () => {
        leaving = true;
        clearTimeout(timer);
        if (activeRequest) {
            activeRequest.abort();
        }
    });
    document.addEventListener("visibilitychange", () => {
        clearTimeout(timer);
        timer = null;
        if (!document.hidden && !stopped) {
            refresh();
        }
    });
    window.addEventListener("pageshow", (event) => {
        if (event.persisted) {
            leaving = false;
            scheduleRefresh();
        }
    });

    updateToggleLabel();
    toggle.hidden = false;
    scheduleRefresh();
})();
