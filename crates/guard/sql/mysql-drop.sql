
-- Drop the procedures only if this user can create others.
do get_lock('tenure_pack', 60);
create procedure if not exists tenure_probe() do 0;
drop procedure tenure_probe;

drop procedure if exists tenure_restart;
drop procedure if exists tenure_refuse;
drop procedure if exists tenure_fence;
drop procedure if exists tenure_changed;
do release_lock('tenure_pack');
