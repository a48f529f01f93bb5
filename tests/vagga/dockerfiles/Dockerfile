# Each case leaves its result in /out, which the last RUN describes in /observed.
ARG BASE=base
ARG GLOBAL=global

FROM $BASE AS tools
RUN mkdir -p /tools/sub && echo tool > /tools/sub/tool && chown -R app:ssl /tools && chmod 750 /tools/sub
WORKDIR /inherited
ENV INHERITED=inherited
ARG PASSED="passed on" GIVEN

FROM $BASE AS triggers
ONBUILD COPY one.txt /out/onbuild/
ONBUILD RUN echo triggered > /out/onbuild/ran

FROM triggers AS triggered

FROM tools AS mounts
RUN --mount=type=bind,source=one.txt,target=relative.txt mkdir -p /out/mounts && cp /inherited/relative.txt /out/mounts/inherited-workdir
RUN echo "$PASSED $GIVEN" > /out/mounts/inherited-arguments
ARG PLACE=deep
WORKDIR ../$PLACE/${INHERITED}
RUN --mount=type=bind,src=tree,dst=./here --mount=type=cache,target=cache cat here/a.txt > /out/mounts/relative && echo x > cache/x
RUN --mount=target=/context --mount=source=tree cat /context/two.txt a.txt > /out/mounts/defaults
RUN --mount=type=bind,source=tree,target=/$PLACE/rw,rw echo changed > /deep/rw/a.txt && cat /deep/rw/a.txt > /out/mounts/writable
RUN --mount=type=bind,source=tree,target=/again cat /again/a.txt > /out/mounts/after-writing
RUN --mount=type=bind,from=tools,source=/tools/sub,target=/sub cat /sub/tool > /out/mounts/from-stage
RUN --mount=type=cache,target=/owned,id=owned,uid=999,gid=998,mode=0700,sharing=locked stat -c '%u %g %a' /owned > /out/mounts/cache-owner
RUN --mount=type=cache,target=/private,sharing=private --mount=type=tmpfs,target=/scratch echo x > /scratch/x && cat /scratch/x > /out/mounts/tmpfs
RUN --mount=type=secret,id=token (cat /run/secrets/token && stat -c '%u %a' /run/secrets/token) > /out/mounts/secret
RUN --mount=type=secret,id=token,target=token,required=true,uid=999,mode=0440 stat -c '%u %a' token >> /out/mounts/secret
RUN --mount=type=secret,id=absent test ! -s /run/secrets/absent && echo absent > /out/mounts/optional-secret
RUN --network=default find /deep /inherited /owned /scratch /sub /context /again > /out/mounts/left-behind 2>/dev/null || true

FROM $BASE
ARG GLOBAL GIVEN=default UNSET TARGETOS TARGETARCH TARGETPLATFORM BUILDPLATFORM
ARG FILE=archive.tar.gz
ENV FIRST=1 SPACED="a b" ESCAPED=a\ b QUOTED='$FIRST' BEFORE=${FIRST:-unset}
ENV OLD old form
ENV STEM=${FILE%%.*} SHORTER=${FILE%.*} KIND=${FILE##*.} REST=${FILE#*.} ONCE=${FILE/a/A} ALWAYS=${FILE//a/A}
ENV DEFAULT=${UNSET:-default} ALTERNATIVE=${FIRST:+set} DASH=${UNSET-dash} PATH=/extra:$PATH FROM_IMAGE=$IN_IMAGE LITERAL=\$FIRST
COPY --from=mounts /out /out
COPY --from=triggered /out /out
RUN echo "$GLOBAL $GIVEN ${UNSET-none} $TARGETOS $HOME $PWD $(umask)" > /out/variables && test $TARGETPLATFORM = linux/$TARGETARCH -a $BUILDPLATFORM = $TARGETPLATFORM

COPY one.txt /out/copy/renamed
COPY one.txt two.txt script.sh /out/copy/several/
COPY *.txt /out/copy/wildcard/
COPY tree /out/copy/directory
COPY ["with space.txt", "/out/copy/json/"]
COPY one.txt absent* /out/copy/optional/
COPY archive.tar.gz link /out/copy/unchanged/
COPY --chown=app tree /out/copy/user/new/
COPY --chown=app:ssl --chmod=600 one.txt /out/copy/group/
COPY --link --chown=12:34 --chmod=750 tree /out/copy/numbers
COPY --from=tools /tools /out/copy/stage
COPY --from=0 --chown=5:6 /tools/sub/tool /out/copy/stage-number
ADD $FILE one.txt /out/add/
ADD --chown=7:8 archive.tar.gz /out/add/owned

COPY <<END /out/heredoc/expanded
$FIRST ${GIVEN} ${UNSET:-default} \$FIRST "quotes" 'stay' $IN_IMAGE
END
COPY --chmod=755 --chown=app <<-'FIRST' <<SECOND /out/heredoc/
	$FIRST
	FIRST
second
SECOND
RUN <<END
#!/bin/awk -f
BEGIN { print "awk" > "/out/heredoc/interpreter" }
END
RUN <<A cat > /out/heredoc/first && <<'B' cat > /out/heredoc/second
$FIRST
A
$FIRST
B

VOLUME /out/volume
RUN mkdir -p /out/volume && echo kept > /out/volume/after
RUN ["/bin/sh", "-c", "cd /out && echo x > setuid && chmod 4755 setuid && ln setuid hard-link && mkfifo pipe && mkdir -m 1777 shared"]
USER app
WORKDIR /out/shared
WORKDIR /out/copy/stage/sub
WORKDIR /out/workdir/new
RUN echo "$(id) $HOME $PWD" > /out/shared/user
USER root
WORKDIR ..
COPY one.txt relative/
SHELL ["/bin/env", "FROM_SHELL=yes", "/bin/sh", "-c"]
RUN echo $FROM_SHELL > /out/shell
RUN find /out | sort | while read -r name; do \
        # one line for each file
        echo "$name	$(stat -c '%F %u:%g %a' "$name") $(readlink "$name")$(test -f "$name" && head -c 200 "$name" | tr -c ' -~' '|')"; \
    done > /observed

LABEL plain=value "with space"="$GIVEN"
EXPOSE 80 53/udp 8000-8002
VOLUME ["/data", "/$GIVEN"]
STOPSIGNAL SIGQUIT
HEALTHCHECK --interval=1m30s --timeout=3s --start-period=10s --start-interval=2s --retries=4 CMD test -e /observed
USER app:ssl
ENTRYPOINT exec sleep 1
